# shellcheck shell=sh
# Runs before a member stops, and removes it from the cluster if the StatefulSet is scaling down.
# A terminating pod gets no update of a ConfigMap, so Services tell. NAME-leaving-0 to -3 resolve to the
# first four surplus pods, of which at most three are down while there is a quorum. NAME-staying resolves to
# the first only while it is ready, which shows that Kubernetes has refused the change.
name=${HEARTH_NAME%-*} own=${HEARTH_NAME##*-}
export HEARTH_NO_DISCOVERY=true HEARTH_OUTPUT=table
address() { entry=$(getent hosts "$1") && echo "${entry%% *}"; }
# Takes the positions among the surplus pods to look up. Sets `replicas`.
is_surplus() {
  for offset; do
    selected=$(address "$name-leaving-$offset") || continue
    for replicas in 1 3 5; do
      [ $replicas -le "$own" ] && [ "$(address "$name-$((replicas + offset)).$name-nodes")" = "$selected" ] && return
    done
  done
  return 1
}
# The pod stops anyway, so both risks are accepted. A change that loses the quorum is still refused.
remove() { hearth cluster remove "$@" --force even-voters || hearth cluster remove "$@" --force quorum; }
[ "$own" -gt 0 ] || exit 0
# The Service has changed only just before the StatefulSet.
sleep 5
# CoreDNS may cache an earlier answer for 30 s. Scaling to 1 or 3 can stop a majority, so the first
# surplus pod of those sizes outwaits the cache, and then removes the members that have missed the change.
case $own in 1 | 3) seconds=30 ;; *) seconds=0 ;; esac
until [ $seconds = 0 ] || is_surplus 0; do
  sleep 1
  seconds=$((seconds - 1))
done
attempts=30
while [ $attempts -gt 0 ] && is_surplus 0 1 2 3; do
  status=$(hearth --timeout 5s status)
  # The highest member leaves first, so that the pod behind the Service stays until the end.
  for last in 6 5 4 3 2 1 0; do
    case $status in *"$name-$last  "*) break ;; esac
  done
  down=
  for i in 1 2 3 4 5 6; do
    case $status in *"$name-$i is unreachable"*) [ $i -lt "$replicas" ] || down=$i ;; esac
  done
  case $status in
    *'NO LONGER A MEMBER'*) break ;;
    # The others may need this vote when they return. The grace period ends the wait.
    *'QUORUM LOST'*) ;;
    '') attempts=$((attempts - 1)) ;;
    *)
      [ "$last" -ge "$own" ] || break
      if address "$name-staying"; then
        # This is only a restart, unless DNS is behind.
        attempts=$((attempts - 1))
      elif [ "$down" ]; then
        # It cannot leave by itself, and the quorum would depend on it once others have left.
        remove "$name-$down" --yes
      elif [ "$last" = "$own" ]; then
        remove "$name-$last" --yes && break
      elif remove "$name-$last" --dry-run; then
        # A member that could leave but stays is not stopping: Kubernetes has refused the change.
        attempts=$((attempts - 1))
      fi ;;
  esac
  sleep 1
done
