#!/usr/bin/env bash
# A process listens on a port and computes on a second thread. It receives SIGKILL while another
# process saturates the CPU. When is the port closed?
#
# Expected:     immediately, because SIGKILL cannot be caught or delayed.
# Actual:       each thread must be scheduled in order to exit, and the last thread closes the
#               descriptors. If a thread has the policy SCHED_IDLE, the port stays open until that
#               thread gets the CPU.
# Measured:     median time until the port closes: 5 ms with a normal thread, 673 ms with
#               SCHED_IDLE.
# Consequence:  wait for a killed process to exit before reusing its ports or locks. Until then, its
#               peers see no connection reset either.
# Versions:     Linux 7.3.0.
#
# Needs python3. Exit status: 0 if the behaviour is unchanged, 1 if it has changed, 2 if it cannot
# be tested.
set -euo pipefail
[ "$(uname)" = Linux ] && command -v python3 >/dev/null || exit 2

python3 - <<'PYTHON'
import os, socket, statistics, subprocess, sys, time

SERVER = """
import os, socket, sys, threading
server = socket.create_server(("127.0.0.1", 0))
print(server.getsockname()[1], flush=True)
def compute():
    os.sched_setscheduler(0, int(sys.argv[1]), os.sched_param(0))
    while True: pass
threading.Thread(target=compute).start()
"""

def port_open_ms(policy):
    with subprocess.Popen([sys.executable, "-c", SERVER, str(policy)], stdout=subprocess.PIPE) as server:
        port = int(server.stdout.readline())
        time.sleep(0.5)
        start = time.monotonic()
        server.kill()
        while True:
            try:
                socket.create_server(("127.0.0.1", port)).close()
                return (time.monotonic() - start) * 1000
            except OSError:
                time.sleep(0.002)

os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
busy = subprocess.Popen([sys.executable, "-c", "while True: pass"])
try:
    normal, idle = (
        statistics.median(port_open_ms(policy) for _ in range(7))
        for policy in (os.SCHED_OTHER, os.SCHED_IDLE)
    )
finally:
    busy.kill()
print(f"median time until the port closes: {normal:.0f} ms with a normal thread, "
      f"{idle:.0f} ms with SCHED_IDLE")
sys.exit(0 if idle > 10 * normal else 1)
PYTHON
