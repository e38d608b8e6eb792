// Calls the compute endpoints. A call is never retried, because the program may have side effects.

import { request } from './api.js';
import { button, el, row, span, update } from './dom.js';
import { formatDuration, formatNumber } from './format.js';

function renderEndpoint(path, description, label, resultName) {
  const result = el('output');
  const run = button(label, async () => {
    run.disabled = true;
    update(result, span('muted', 'Running…'));
    const startedAt = performance.now();
    try {
      const { headers, text } = await request(path);
      const elapsed = formatDuration(Math.ceil(performance.now() - startedAt));
      const source = headers.get('hearth-source') === 'pool' ? 'precomputed' : 'computed live';
      const origin = [source, headers.get('hearth-node')].filter(Boolean).join(' on ');
      const value = el('b', {}, formatNumber(JSON.parse(text)));
      update(result, `${resultName} `, value, span('muted', ` (${origin}, ${elapsed})`));
    } catch (error) {
      update(result, span('bad', error.message));
    }
    run.disabled = false;
  });
  return [el('p', {}, el('code', {}, `GET ${path}`), ` ${description}`), row(run, result)];
}

export const renderCompute = () =>
  el(
    'section',
    { className: 'compute' },
    el('h2', {}, 'Compute'),
    el('p', {}, 'These endpoints run on any node, and do not use the store.'),
    renderEndpoint('/cpu', 'sums 100,000 random integers from 0 to 100.', 'Compute a sum', 'Sum'),
    renderEndpoint(
      '/local_program',
      'runs the configured program. The bundled one exits with a random status from 0 to 99.',
      'Run the program',
      'Exit status',
    ),
  );
