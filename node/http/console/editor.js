// Shows and edits one key.
//
// - Each editor belongs to one key, so a late response cannot appear under another key.
// - The fields change only when the user loads the key. Polling merely reports newer revisions.
// - A write is conditional on the loaded revision, and sends exactly what the user has reviewed.

import { isAddressable } from './api.js';
import { renderChange, renderDiff } from './diff.js';
import { button, el, field, row, span, update } from './dom.js';
import { formatBytes, formatContentType, formatExpiry, formatName } from './format.js';
import { renderHistory } from './history.js';
import { deleteKey, putKey, readKey } from './kv.js';
import { confirmDiscard, guard, poll, refreshNow } from './page.js';
import { createValueField, decodeText, equalBytes, findJsonError } from './value.js';
import { createWriter } from './writer.js';

const NEW_CONTENT_TYPE = 'text/plain; charset=utf-8';
const JSON_TYPE = /^[^;]*[/+]json\s*(;|$)/i;

/** Returns a warning if the draft is meant to be JSON but is not. etcd clients set no type. */
function checkJson(stored, { bytes, contentType }) {
  const isExpected =
    JSON_TYPE.test(contentType) ||
    /^[\s[]*\{\s*"/.test(decodeText(bytes) ?? '') ||
    (stored && /^\s*[[{]/.test(decodeText(stored.bytes) ?? '') && !findJsonError(stored.bytes));
  const error = isExpected && findJsonError(bytes);
  return error && el('p', { className: 'bad' }, `Invalid JSON: ${error}`);
}

/** Creates the fields for a key's value, content type and expiry. */
function createFields(key, stored, { onChange, onError }) {
  const initialType = stored ? (stored.content_type ?? '') : NEW_CONTENT_TYPE;
  const type = el('input', { name: 'type', value: initialType, placeholder: 'none' });
  Object.assign(type, { pattern: '[ -~]{0,256}', title: 'Up to 256 ASCII characters' });
  const ttl = el('input', { name: 'ttl', placeholder: '1h30m', size: 8, required: true });
  const ttlField = field('TTL', ttl);
  const expires = stored && formatExpiry(stored) !== 'never';
  const expiry = el(
    'select',
    { name: 'expiry', oninput: () => (ttl.disabled = ttlField.hidden = expiry.value !== 'ttl') },
    expires && new Option(stored.session ? 'Keep the session' : 'Keep the deadline', 'keep'),
    new Option('Never', 'never'),
    new Option('After a new TTL', 'ttl'),
  );
  const initialExpiry = expiry.value;
  expiry.oninput();

  const warning = el('div', { className: 'json' });
  const validate = () =>
    update(warning, checkJson(stored, { bytes: value.get(), contentType: type.value }));
  const oninput = () => {
    validate();
    onChange();
  };
  const onUpload = file => {
    if (!stored && type.value === initialType) type.value = file.type;
    oninput();
  };
  const value = createValueField(key, { onUpload, onError });
  const initialBytes = stored?.bytes ?? new Uint8Array();
  value.set(initialBytes);
  validate();

  const metadata = row(field('Content type', type), field('Expires', expiry), ttlField);
  type.disabled = expiry.disabled = !isAddressable(key);
  return {
    element: el('div', { oninput }, value.element, warning, metadata),
    isEdited: () =>
      type.value !== initialType ||
      expiry.value !== initialExpiry ||
      !equalBytes(value.get(), initialBytes),
    // HTTP drops the spaces around a header value, so the review must show it without them.
    read: () => ({
      bytes: value.get(),
      contentType: type.value.trim(),
      expiry: expiry.value,
      ttl: ttl.value.trim(),
    }),
  };
}

function renderChanges(stored, { bytes, contentType, expiry, ttl }) {
  const oldType = stored ? formatContentType(stored.content_type) : undefined;
  const oldExpiry = stored ? formatExpiry(stored) : undefined;
  return [
    checkJson(stored, { bytes, contentType }),
    renderDiff(stored?.bytes, bytes),
    renderChange('Content type', oldType, formatContentType(contentType)),
    expiry === 'keep'
      ? el('p', {}, 'Expires: unchanged')
      : renderChange('Expires', oldExpiry, expiry === 'ttl' ? `${ttl} after the write` : 'never'),
  ];
}

/** Describes the loaded version, given the key's `latest` metadata. */
function describe(stored, latest) {
  if (stored?.revision !== latest?.revision) {
    const text = latest
      ? `The key was modified at revision ${latest.revision}. Reload to see it.`
      : 'The key was deleted or has expired.';
    return span('warn', text);
  }
  if (!latest) return span('muted', 'This key does not exist. Saving creates it.');
  const expiry = formatExpiry(latest);
  const lifetime = expiry === 'never' ? 'never expires' : `expires ${expiry}`;
  return span('muted', `Revision ${latest.revision}, ${formatBytes(latest.size)}, ${lifetime}`);
}

/** Returns the editor's element. `onClose` is called when the user asks to close it. */
export function createEditor(signal, key, onClose) {
  const summary = el('p', { className: 'summary' });
  const controls = el('fieldset');
  const form = el('form', {}, controls);
  const writer = createWriter(signal, controls);
  /** Holds the review of a write. */
  const panel = el('div');
  const changes = el('div');
  /** `{stored, fields}`, or null while the key has to be loaded. */
  let loaded = null;
  guard(signal, () => loaded?.fields.isEdited() && `Discard your edits to ${formatName(key)}?`);

  function unload() {
    loaded = null;
    controls.inert = true;
    panel.replaceChildren();
    update(summary, span('muted', 'Loading…'));
    refreshNow();
  }

  function review(title, details, label, write, describeSuccess) {
    const submit = async () => {
      panel.replaceChildren();
      const response = await writer.send(write);
      if (!response) return;
      unload();
      writer.say(describeSuccess(response.headers.get('hearth-revision')), 'good');
    };
    const cancel = () => {
      panel.replaceChildren();
      controls.querySelector(':is(textarea, pre):not([hidden])').focus();
    };
    const style = write.method === 'DELETE' ? 'danger' : 'primary';
    const buttons = row(button(label, submit, style), button('Cancel', cancel));
    const properties = { className: 'review', ariaLabel: title, tabIndex: -1 };
    const section = el('section', properties, el('h3', {}, title), details, buttons);
    writer.say('');
    panel.replaceChildren(section);
    section.focus();
  }

  function reviewSave() {
    const { stored, fields } = loaded;
    if (stored && !fields.isEdited()) return writer.say('There are no changes to save.', 'muted');
    const draft = fields.read();
    const [details, write] = [renderChanges(stored, draft), putKey(key, stored, draft)];
    review('Review the changes', details, 'Write this', write, at => `Saved at revision ${at}.`);
  }

  function reviewDelete() {
    const lost = loaded.fields.isEdited() ? ' Your edits will be discarded.' : '';
    const details = el('p', {}, `${formatName(key)} will be deleted.${lost}`);
    const write = deleteKey(key, loaded.stored);
    review('Delete the key?', details, 'Delete this', write, at => `Deleted at revision ${at}.`);
  }

  function reload() {
    if (!confirmDiscard(signal)) return;
    writer.say('');
    unload();
    heading.focus();
  }

  function show(stored) {
    const fields = createFields(key, stored, {
      onChange: () => {
        panel.replaceChildren();
        writer.say('');
      },
      onError: message => writer.say(message, 'bad'),
    });
    loaded = { stored, fields };
    const isWritable = isAddressable(key);
    const readOnly = key.isWellFormed()
      ? 'Browsers cannot write this key. Use another client.'
      : 'This key is not UTF-8. Use the etcd API to change it.';
    const actions = row(
      isWritable && el('button', { className: 'primary' }, 'Save…'),
      isWritable && stored && button('Delete…', reviewDelete, 'destructive'),
      button('Reload', reload),
      !isWritable && span('warn', readOnly),
    );
    controls.replaceChildren(fields.element, actions);
    controls.inert = false;
    changes.replaceChildren(renderHistory(key));
  }

  form.onsubmit = event => {
    event.preventDefault();
    if (loaded && isAddressable(key)) reviewSave();
  };
  form.onkeydown = event => {
    if (event.key === 'Enter' && (event.ctrlKey || event.metaKey)) form.requestSubmit();
  };

  unload();
  poll(signal, async () => {
    if (loaded) {
      const polled = loaded;
      const latest = await readKey(key);
      // During a write, a newer revision may be the user's own.
      if (loaded === polled && !controls.disabled) update(summary, describe(polled.stored, latest));
    }
    if (!loaded) {
      const stored = await readKey(key, { values: true });
      show(stored);
      update(summary, describe(stored, stored));
    }
  });

  const heading = el('h2', { className: 'name', tabIndex: -1 }, formatName(key));
  const onkeydown = event => {
    if (event.key === 'Escape' && !event.isComposing) onClose();
  };
  const header = el('div', { className: 'title' }, heading, button('Close', onClose));
  const properties = { className: 'editor', ariaLabel: 'Key', onkeydown };
  return el('section', properties, header, summary, form, writer.element, panel, changes);
}
