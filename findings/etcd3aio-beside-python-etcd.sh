#!/usr/bin/env bash
# Patroni depends on python-etcd. Can a program in the same Python environment use the v3 client
# etcd3aio?
#
# Expected:     yes. The packages have different names, share no file, and pass `pip check`.
# Actual:       `import etcd3aio` raises "ModuleNotFoundError: No module named 'etcd.api'". It puts
#               its generated code first on sys.path, as a namespace package named `etcd`. The
#               regular package of that name in python-etcd wins, although it comes later.
# Consequence:  install etcd3aio in an environment without python-etcd.
# Versions:     etcd3aio 0.3.0 and python-etcd 0.4.5.
#
# Needs Python 3.11 or later with venv. Writes only to a temporary directory. Exit status: 0 if the
# behaviour is unchanged, 1 if it has changed, 2 if it cannot be tested.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

python3 -m venv venv || exit 2
venv/bin/pip install --quiet etcd3aio==0.3.0 grpcio==1.86.1 protobuf==7.37.1 || exit 2
venv/bin/python -c 'import etcd3aio; print("alone: imported")'

venv/bin/pip install --quiet python-etcd==0.4.5 || exit 2
venv/bin/pip check
venv/bin/python - <<'END'
import sys

try:
    import etcd3aio
except ModuleNotFoundError as error:
    print("beside python-etcd:", error)
    sys.exit(error.name != "etcd.api")
sys.exit("the behaviour has changed")
END
