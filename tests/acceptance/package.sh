#!/usr/bin/env bash
# Usage: .ci/checks/package [DIRECTORY]
#
# Installs the release files in clean Debian containers, runs the commands of "Install Hearth",
# "Getting started" and "Run a cluster", and tests the unit under systemd. Uses the files that
# .ci/release wrote to DIRECTORY, or else packages HEARTHD and the programs next to it.
set -euo pipefail
files=${1:+$(realpath "$1")}
cd "$(dirname "$0")/../.."
source .ci/prelude.sh
require docker jq

name=hearth-package-$$
hosts=(host1 host2 host3)
work=$(mktemp -d)

tear_down() {
  local status=$? host
  if [ $status -ne 0 ]; then
    tail -n 30 "$work"/*.log >&2 || true
    for host in "${hosts[@]}"; do on "$host" 'journalctl -u hearthd -n 20' >&2 || true; done
  fi
  remove_bridge_rule || status=1
  {
    docker rm --force "$name"-{admin,host1,host2,host3} || true
    docker network rm "$name" || true
    docker image rm "$name:systemd" "$name:clean" || true
  } >/dev/null 2>&1
  rm -rf "$work"
  exit $status
}
trap tear_down EXIT

# on MACHINE COMMANDS
# Runs as the ordinary user on `admin`, and as root on a host or on `root@admin`.
on() {
  local user=root
  [ "$1" != admin ] || user=user
  docker exec --user $user --env "NODE=n${1#host}" "$name-${1#root@}" \
    timeout 600 bash -euo pipefail -c "source ~/.exports; $2"
}

# check MACHINE COMMANDS
check() { on "$@" >"$work/command.log" 2>&1 || fail "on $1: $2"; }

# Prints the lines of the code blocks in a section of a document.
# blocks FILE HEADING
blocks() {
  awk -v heading="## $2" '/^## / { section = $0 } /^```/ { code = !code; next }
    code && section == heading' "$1" | grep . || fail "$1 has no commands under '$2'"
}

if [ -z "$files" ]; then
  [ -n "${HEARTHD:-}" ] || fail 'pass a directory or set HEARTHD; .ci/run package does that'
  files=$work/files
  # Test builds have large debug sections, and may need this machine's glibc.
  for program in hearthd hearth very_important_value; do
    strip --strip-debug -o "$work/$program" "$(dirname "$HEARTHD")/$program"
  done
  HEARTH_GLIBC_MAX=$(getconf GNU_LIBC_VERSION | cut -d' ' -f2) \
    .ci/release build "$work" "$files" >/dev/null
fi
jq --exit-status 'any(.components[]; .name == "openraft")' "$files"/*.hearthd.cdx.json \
  >/dev/null || fail "the SBOM of hearthd does not list openraft"

# Unlike a real machine, the base image omits documentation and does not let packages start or stop
# services. The `systemd` image mounts a writable cgroup tree, which is private to the container.
docker build --no-cache --force-rm --tag "$name:clean" - >"$work/build.log" 2>&1 <<END
$(grep -m1 '^FROM debian:' Dockerfile)
ENV DEBIAN_FRONTEND=noninteractive
RUN rm -f /etc/dpkg/dpkg.cfg.d/docker /usr/sbin/policy-rc.d \
 && echo 'APT::Get::Assume-Yes 1; APT::Install-Recommends 0;' >/etc/apt/apt.conf.d/unattended \
 && apt-get update && apt-get install curl \
 && touch /root/.exports /etc/skel/.exports && useradd --create-home user
WORKDIR /home/user
END
docker build --force-rm --tag "$name:systemd" - >"$work/build.log" 2>&1 <<END
FROM $name:clean
RUN apt-get install systemd dbus needrestart
STOPSIGNAL SIGRTMIN+3
CMD ["sh", "-c", "mount -t tmpfs none /sys/fs/cgroup && mount -t cgroup2 none /sys/fs/cgroup \
 && mount --make-rshared / && exec /usr/lib/systemd/systemd"]
END
rm "$work/build.log"
docker run --detach --init --name "$name-admin" "$name:clean" sleep infinity >/dev/null
# systemd needs SYS_PTRACE to combine the unit's PrivateUsers and ProtectProc.
for host in "${hosts[@]}"; do
  docker run --detach --name "$name-$host" --env container=docker --cgroupns private \
    --tmpfs /run --cap-add SYS_ADMIN --cap-add SYS_PTRACE --security-opt apparmor=unconfined \
    --security-opt seccomp=unconfined "$name:systemd" >/dev/null
  eventually "systemd on $host" on "$host" 'systemctl is-active multi-user.target'
done

from_package=$(blocks docs/getting-started.md 'Debian package')
from_archive=$(blocks docs/getting-started.md Archive)
for machine in admin "${hosts[@]}"; do docker cp "$files/." "$name-$machine:/files" >/dev/null; done
for machine in root@admin host1 host2; do check $machine "cd /files; $from_package"; done
check host3 "apt-get install procps; cd /files; $from_archive"
for pair in host1:/usr host3:/usr/local; do
  check "${pair%:*}" "cd ${pair#*:}/share; for program in hearth hearthd; do
    ls man/man1/\$program.1* zsh/*/_\$program fish/*/\$program.fish
    source bash-completion/completions/\$program; complete -p \$program; done"
done
check host1 'zgrep "^=* openraft " /usr/share/doc/hearth/THIRD-PARTY-LICENSES.gz'
check host1 '[ "$(systemctl show --value -p ActiveState -p UnitFileState hearthd | xargs)" \
  = "inactive disabled" ]'
pass 'the package and the archive install, and the service does not start'

guide=docs/getting-started.md
start=$(blocks $guide 'Start a cluster')
transcript=$(blocks $guide 'Write and read')
cli=$(blocks $guide 'Use the CLI')
on admin "echo \$\$ >dev.pid; exec $start" >"$work/dev.log" 2>&1 &
eventually 'hearthd dev' grep -F 'hearth status' "$work/dev.log"
actual=$(grep '^\$ ' <<<"$transcript" | while read -r line; do
  printf '%s\n%s\n' "$line" "$(on admin "${line#$ }" 2>/dev/null)"
done)
mask_results() { sed -E 's/^[0-9]+$/N/; s/"revision":[0-9]+/"revision":N/' <<<"$1"; }
diff <(mask_results "$transcript") <(mask_results "$actual") || fail "$guide: the output differs"
check admin "$cli"
check admin 'for page in "" docs; do curl -fsS 127.0.0.1:8080/$page | grep -i "<html"; done'
leader=$(on admin 'hearth status -o json' | jq --raw-output .leader)
check admin "kill -9 $(grep -oP " $leader  http.* pid \K[0-9]+" "$work/dev.log")"
eventually 'the restart of the leader' on admin \
  'for port in 8080 8081 8082; do [ "$(curl 127.0.0.1:$port/v1/kv/greeting)" = hello ]; done'
add=$(grep -oP '`\Khearth cluster add[^`]+' $guide)
join=$(on admin "$add --yes" 2>&1 | grep '^ *hearthd ')
on admin "echo \$\$ >n4.pid; exec $join" >"$work/n4.log" 2>&1 &
eventually 'the new node' on admin 'hearth status | grep -E "^n4 .*standby"'
check admin 'kill -INT $(cat dev.pid n4.pid)'
wait
rm "$work"/{dev,n4}.log
pass 'Getting started, as an ordinary user'

network=$(docker network create "$name")
allow_bridge_traffic "br-${network:0:12}"
for machine in admin "${hosts[@]}"; do
  docker network connect --alias "$machine" "$name" "$name-$machine"
done

# Runs a section of an operations guide on the machines that its comments name.
# follow FILE HEADING
follow() {
  local commands line machine remote machines=(admin)
  commands=$(blocks "$@")
  while read -r line; do
    line=${line% &&}
    case $line in
      '# on every node'*) machines=("${hosts[@]}") ;;
      '# on the admin machine') machines=(admin) ;;
      '# on '*) machines=("${line#\# on }") ;;
      export*) check admin "echo '$line' >>~/.exports" ;;
      until*) check admin "$line" ;;
      *' | ssh root@'*)
        read -r machine remote <<<"${line#*' | ssh root@'}"
        on admin "${line%' | ssh root@'*}" | docker exec --interactive "$name-$machine" sh -c "$remote"
        ;;
      *) for machine in "${machines[@]}"; do check "$machine" "$line"; done ;;
    esac
  done <<<"$commands"
}

main_pid() { on "$1" 'systemctl show --value --property MainPID hearthd'; }

# await_node HOST DESCRIPTION
await_node() {
  eventually "$1 $2" on admin "[ \"\$(hearth --endpoints https://$1:8080 kv get key)\" = value ]"
}

follow docs/operations/cluster.md 'Install and bootstrap'
check admin 'hearth kv put key value'
for host in "${hosts[@]}"; do
  await_node "$host" 'to serve reads'
  check "$host" 'systemctl reload hearthd'
done
check admin 'curl -fsS --cacert $HEARTH_CA -H "authorization: Bearer $(cat $HEARTH_TOKEN_FILE)" \
  https://host1:8080/local_program'
pass 'Run a cluster, under systemd, with reload and the local program'

check host1 "kill -9 $(main_pid host1)"
eventually 'systemd to restart the node' on host1 \
  '[ "$(systemctl show --value --property NRestarts hearthd)" = 1 ]'
await_node host1 'after kill -9'
docker restart --time 120 "$name-host2" >/dev/null
await_node host2 'after a reboot'
pass 'a node returns after kill -9 and after a reboot'

eventually 'the default schedule' on admin \
  'hearth --endpoints https://host1:8080 status | grep "^backup: .*every 6h"'
check host2 'rm /etc/hearth/environment; dpkg --install /files/*.deb; [ ! -e /etc/hearth/environment ]'
pass 'only a new installation enables backups'

pid=$(main_pid host1)
check host1 'sha256sum /etc/hearth/* >/tmp/sums; dpkg --install /files/*.deb
  needrestart -r a -l; sha256sum --check /tmp/sums'
[ "$(main_pid host1)" = "$pid" ] || fail 'reinstalling the package restarted the node'
check host1 'systemctl restart hearthd'
await_node host1 'after a restart'
check host1 'apt-get remove hearth; if pgrep hearthd; then exit 1; fi; sha256sum --check /tmp/sums
  dpkg --install /files/*.deb; systemctl is-enabled hearthd; systemctl start hearthd'
await_node host1 'after removal and installation'
check host1 'cp -p /etc/hearth/hearthd.toml /tmp; apt-get purge hearth
  [ ! -L /etc/systemd/system/multi-user.target.wants/hearthd.service ]
  [ -f /var/lib/hearth/identity.json ]
  dpkg --install /files/*.deb; cp -p /tmp/hearthd.toml /etc/hearth; systemctl start hearthd'
await_node host1 'after a purge and installation'
pass 'a reinstall keeps the node running; remove and purge keep its data and credentials'

# The configuration as installed, with the commands in its first comment.
check host2 'apt-get purge hearth; rm -r /etc/hearth /var/lib/hearth
  dpkg --install /files/*.deb'
check host2 "$(sed -n 's/^#   //p' cluster/debian/hearthd.toml)"
eventually 'the single node' on host2 'hearth kv put key value'
pass 'the installed configuration runs a single node'

status_of_get='curl -s -o /dev/null -w "%{http_code}" 127.0.0.1:8080/v1/kv/key'
[ "$(on host2 "$status_of_get")" = 401 ] || fail 'a new installation serves anonymous clients'
check host2 'su user -c "hearth health"; if su user -c "hearth kv get key"; then exit 1; fi'
check host2 'rm /etc/hearth/environment; dpkg --install /files/*.deb; systemctl restart hearthd'
eventually 'an upgraded node to stay open' on host2 "[ \$($status_of_get) = 200 ]"
pass 'only a new installation requires the admin token, which only root finds'
