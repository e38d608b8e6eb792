# shellcheck shell=bash disable=SC2034
# Definitions shared by the CI scripts. Source this file from the repository root.

tools=$PWD/target/tools
# etcd comes first because a system may have a version that is too old.
PATH=$tools/etcd/bin:$PATH:$tools/conda/bin:/usr/sbin:/sbin:$tools/python/bin
# A separate tag, so that an unoptimised CI build never replaces the user's hearth:local.
export HEARTH_IMAGE=${HEARTH_IMAGE:-hearth:ci}

fail() {
  echo "$(basename "$0" .sh): FAILED: $*" >&2
  exit 1
}

pass() { echo "PASS  $* ($SECONDS s)"; }

has() { command -v "$1" >/dev/null; }

# A missing tool fails a check; it never skips one.
require() {
  local program
  for program; do has "$program" || fail "$program is not installed; run .ci/setup"; done
}

# eventually DESCRIPTION COMMAND...
# Repeats the command until it succeeds, and fails the check after two minutes.
eventually() {
  local deadline=$((SECONDS + 120))
  until "${@:2}" >/dev/null 2>&1; do
    ((SECONDS < deadline)) || fail "timed out waiting for $1"
    sleep 0.2
  done
}

require_image() {
  docker image inspect "$HEARTH_IMAGE" >/dev/null ||
    fail "image $HEARTH_IMAGE not found; run .ci/run image"
}

as_root() { if [ "$(id -u)" -eq 0 ]; then "$@"; else sudo --preserve-env "$@"; fi; }

# Runs git apply relative to the current directory, whether or not it is in a repository.
apply_patch() { GIT_DIR=/nonexistent git apply "$@"; }

# Cargo options that run tests and programs as root. The compiler and build scripts stay
# unprivileged.
run_as_root=()
[ "$(id -u)" -eq 0 ] || run_as_root=(--config "target.'cfg(unix)'.runner = 'sudo --preserve-env'")

# check_arguments SCRIPT CHOICES ARGUMENT...
# Exits with the script's header comment for --help, or with an error for an unknown argument.
check_arguments() {
  local argument
  for argument in "${@:3}"; do
    if [ "$argument" = --help ] || [ "$argument" = -h ]; then
      sed -n '2,/^set /s/^# \{0,1\}//p' "$1"
      exit
    elif [[ $argument = *' '* || " $2 " != *" $argument "* ]]; then
      echo "$1: unknown argument '$argument'. Choose from: $2" >&2
      exit 2
    fi
  done
}

# Prints the reference, with its tag, of an image in the Compose file.
compose_image() { grep -oE "image: $1:\S+" compose.yaml | cut -d' ' -f2; }

# allow_bridge_traffic BRIDGE
# An engine that does not manage the firewall can leave the FORWARD policy at DROP with no rule for
# its own networks. The rule added here matches only traffic within this bridge.
forward_rule=()
allow_bridge_traffic() {
  local bridge=$1 rules
  rules=$(iptables --wait --list-rules 2>/dev/null) || return 0
  if [[ $rules = *'-P FORWARD DROP'* && $rules != *"$bridge"* ]]; then
    forward_rule=(FORWARD --in-interface "$bridge" --out-interface "$bridge" --jump ACCEPT)
    iptables --wait --insert "${forward_rule[@]}"
  fi
}

remove_bridge_rule() {
  # Docker may have deleted the rule with the network.
  if [ ${#forward_rule[@]} -gt 0 ] && iptables --wait --check "${forward_rule[@]}" 2>/dev/null; then
    iptables --wait --delete "${forward_rule[@]}"
  fi
}

# Prints the address of a Debian archive: DEBIAN_MIRROR, the system's, or debootstrap's default.
debian_mirror() {
  local mirror
  # shellcheck disable=SC2016 # apt expands the field.
  mirror=${DEBIAN_MIRROR:-$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' |
    sed -n 1p)}
  echo "${mirror:-$(sed -n 's/^DEF_MIRROR="\(.*\)"$/\1/p' "$(command -v debootstrap)")}"
}

# private_apt SUITE
# Sets the array `apt` to an apt-get command for a Debian suite, with its state in the current
# directory.
private_apt() {
  local keyring=/usr/share/keyrings/debian-archive-keyring.gpg
  [ -f $keyring ] || fail "$keyring not found; install debian-archive-keyring"
  mkdir -p lists/partial
  echo "deb [signed-by=$keyring target=Packages] $(debian_mirror) $1 main" >sources.list
  # An empty configuration directory would drop the proxy settings, so only the hooks are cleared.
  printf '#clear APT::Update::%s;\n' Pre-Invoke Post-Invoke Post-Invoke-Success >apt.conf
  apt=(apt-get -qq -c apt.conf -o Acquire::Retries=5 -o "APT::Sandbox::User=$(id -un)"
    -o "Dir::Etc::SourceList=$PWD/sources.list" -o Dir::Etc::SourceParts=/dev/null
    -o "Dir::State::Lists=$PWD/lists" -o Dir::State::status=/dev/null -o "Dir::Cache=$PWD")
  "${apt[@]}" --error-on=any update
}

# Prints an unused port and leaves it in TIME_WAIT. The kernel then does not reassign the port for a
# minute, but a server that sets SO_REUSEADDR can still bind it.
free_port() {
  python3 -c 'import socket
server = socket.create_server(("127.0.0.1", 0))
client = socket.create_connection(server.getsockname())
server.accept()[0].close()
print(server.getsockname()[1])'
}

# Selects all code for clippy. `--all-targets` would leave out the slow tests, and `--benches` selects
# the unit tests.
# shellcheck disable=SC2034 # Used by the scripts that source this file.
all_features=(--features "hearthdb-testkit/programs,hearthdb/search,hearthdb/tower-sessions,simulation")
all_targets=(--lib --bins --examples --benches --test '*' "${all_features[@]}")
