{{- $name := include "hearth.name" . }}
{{- if include "hearth.hasHooks" . }}
# Runs once Kubernetes has accepted a change, and removes surplus members that were down and could not leave.
{{ include "hearth.hook" (list . "-prune" "post-upgrade,post-rollback" "0") }}
  {{- include "hearth.client" . | nindent 2 }}
      command: [sh, -c]
      args:
        - |
          for attempt in 1 2 3 4 5 6 7 8; do
            members=$(hearth --output json --timeout 5s cluster status) left=
            for i in {{ untilStep 6 (sub .Values.replicas 1 | int) -1 | join " " }}; do
              case $members in *'"name":"{{ $name }}-'$i'"'*)
                hearth cluster remove {{ $name }}-$i --yes --force even-voters || left="$left {{ $name }}-$i"
              esac
            done
            if [ -n "$members" ] && [ -z "$left" ]; then exit 0; fi
            sleep 2
          done
          # A cluster that waits for its bootstrap or a repair must not fail the upgrade.
          [ -n "$members" ] || { echo "no member responds, so none was removed" >&2; exit 0; }
          echo "cannot remove$left. Repair the other members, and repeat the command" >&2
          exit 1
{{- end }}
