#!/usr/bin/env bash
# Runs the commands of docs/how-to/deploy-on-kubernetes.md against a real kube-apiserver and
# controller manager, and checks that hearthd accepts the environment and credentials of the
# resulting pods. The API server stores its data in Hearth. Needs HEARTHD.
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/prelude.sh

require kube-apiserver kube-controller-manager kubectl curl jq openssl
PATH=$(dirname "$HEARTHD"):$PATH
root=$PWD work=$(mktemp -d)
finish() {
  local status=$?
  [ $status -eq 0 ] || tail -n 5 "$work"/*.log
  { jobs -p | xargs -r kill -9 || true; wait; } 2>/dev/null
  rm -rf "$work"
}
trap finish EXIT
cd "$work"
ln -s "$root/cluster" cluster

store=127.0.0.1:$(free_port) peer=127.0.0.1:$(free_port) port=$(free_port)
token=$(openssl rand -hex 16)
echo "$token,admin,admin,system:masters" >users.csv
openssl genrsa -out accounts.key 2048 2>/dev/null
hearthd --name store --data-dir store --etcd-listen "$store" --compute-cpu-pool 0 \
  --http-listen "127.0.0.1:$(free_port)" --peer-listen "$peer" --initial-cluster "store=$peer" \
  >hearthd.log 2>&1 &
eventually 'the store' curl -fsS "http://$store/health"
kube-apiserver --etcd-servers "http://$store" --bind-address 127.0.0.1 \
  --advertise-address 192.0.2.1 --secure-port "$port" \
  --cert-dir certs --token-auth-file users.csv --service-account-issuer https://issuer.invalid \
  --service-account-key-file accounts.key \
  --service-account-signing-key-file accounts.key >apiserver.log 2>&1 &
export HOME=$work KUBECONFIG=$work/kubeconfig AWS_ACCESS_KEY_ID=id AWS_SECRET_ACCESS_KEY=secret
{
  kubectl config set-cluster test --server "https://127.0.0.1:$port" --insecure-skip-tls-verify
  kubectl config set-credentials test --token "$token"
  kubectl config set-context test --cluster test --user test --namespace hearth
  kubectl config use-context test
} >/dev/null
eventually 'the API server' kubectl get --raw /readyz
kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 \
  --controllers statefulset,serviceaccount,pvc-protection >controllers.log 2>&1 &

has_pods() { kubectl get pod/hearth-{0,1,2} pvc/data-hearth-{0,1,2}; }

# Resolves the environment of a pod as a kubelet would, and passes it to hearthd.
check_pod() {
  local settings
  eventually 'the pods' has_pods
  mapfile -t settings < <(
    kubectl get secret/hearth-backup configmap/hearth-recovery --ignore-not-found -o json |
      jq -r '(.items // [.])[] | .kind as $kind | .data | to_entries[]
        | .key + "=" + (if $kind == "Secret" then .value | @base64d else .value end)'
    kubectl get pod "$1" -o json | jq -r --arg name "$1" --arg dir "$work/hearth-security/hearth" \
      '.spec.containers[0].env[] | .name + "=" + (.value // $name | sub("\\$\\(HEARTH_NAME\\)"; $name)
        | sub("/etc/hearth-credentials"; $dir))'
  )
  [[ ${settings[*]} = *HEARTH_SECURITY_TOKENS=* ]] || fail "$1 has no token file"
  env "${settings[@]}" hearthd --check-config || fail "hearthd rejects the settings of $1"
}

commands=0
while read -r line <&3; do
  echo "\$ $line"
  case $line in
    *' exec '* | *' wait '*) check_pod hearth-2 ;;
    kubectl*) eval "timeout 120 $line --warnings-as-errors" ;;
    *) eval "$line" >/dev/null ;;
  esac
  commands=$((commands + 1))
done 3< <(sed -n '/^```sh$/,/^```$/{/^```/!p}' "$root/docs/how-to/deploy-on-kubernetes.md" |
  sed -e :a -e '/\\$/{N;s/\\\n//;ba}')
((commands >= 15)) || fail "found only $commands commands in docs/how-to/deploy-on-kubernetes.md"
pass "$commands commands of docs/how-to/deploy-on-kubernetes.md, with $(kube-apiserver --version)"
