#!/usr/bin/env bash
# Does docker-compose create the volumes of a service whose profile is disabled?
#
# Expected:     no. Services with profiles "are only started when their respective profiles are
#               enabled", and `docker-compose up` does not mention the service.
# Actual:       `up` and `up --no-start` create the service's named volumes, empty, but not its
#               containers.
# Consequence:  unused volumes accumulate, and a script cannot infer from a volume's existence that
#               its service has run.
# Source:       https://docs.docker.com/compose/how-tos/profiles/
# Versions:     docker-compose 1.29.2 (Debian 12).
#
# Needs apt, python3 and a running Docker engine. Removes everything that it creates. Exit status: 0
# if the behaviour is unchanged, 1 if it has changed, 2 if it cannot be tested.
set -euo pipefail
dir=$(mktemp -d)
project=finding$$
image=$project:empty
at_exit() {
  compose down --volumes >/dev/null 2>&1 || true
  docker image rm "$image" >/dev/null 2>&1 || true
  rm -rf "$dir"
}
cd "$dir"
docker info >/dev/null 2>&1 || { echo 'cannot connect to the Docker engine' >&2; exit 2; }

apt-get download docker-compose \
  python3-{attr,certifi,chardet,charset-normalizer,distro,docker,dockerpty,docopt,dotenv,idna,jsonschema,pyrsistent,requests,six,texttable,urllib3,websocket,yaml} \
  >log 2>&1 || { tail -1 log >&2; exit 2; }
for package in ./*.deb; do dpkg-deb -x "$package" root; done
compose() {
  PYTHONPATH=$dir/root/usr/lib/python3/dist-packages /usr/bin/python3 \
    "$dir/root/usr/bin/docker-compose" --project-name "$project" --file "$dir/compose.yaml" "$@"
}
trap at_exit EXIT
version=$(compose version --short)
[ "$version" = 1.29.2 ] || { echo "untested version: $version" >&2; exit 2; }

tar --create --files-from /dev/null | docker import - "$image" >/dev/null
cat >compose.yaml <<COMPOSE
services:
  always:
    image: $image
    command: [none]
  sometimes:
    image: $image
    command: [none]
    profiles: [extra]
    volumes: ["of-the-profile:/data"]
volumes:
  of-the-profile: {}
COMPOSE
compose up --no-start >log 2>&1 || { cat log >&2; exit 2; }
containers=$(docker ps --all --filter "name=$project" --format '{{.Names}}' | tr '\n' ' ')
volumes=$(docker volume ls --filter "name=$project" --format '{{.Name}}' | tr '\n' ' ')
echo "docker-compose $version, profile disabled: containers: $containers volumes: $volumes"
[[ $containers == *always* && $containers != *sometimes* && $volumes == *of-the-profile* ]]
