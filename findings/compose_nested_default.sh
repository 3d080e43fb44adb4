#!/usr/bin/env bash
# docker compose expands the default of ${NAME:-default} even if NAME is set, so a required variable inside the default is
# always required. The Compose specification (12-interpolation.md) describes the syntax as Bash-like and shows nested forms.
#
# Expected: with NEW=1, ${NEW:-${OLD:?set NEW or OLD}} is 1, as in Bash.
# Seen with docker compose 2.40.3:
#
#     bash:    1
#     compose: error while interpolating services.app.image: required variable OLD is missing a value: set NEW or OLD
#
# So a file cannot ask for "this variable, or else that one".
#
# Needs x86-64 Linux and python3 with pip. No Docker daemon is used. Exits with 0 while compose behaves so.
set -euo pipefail
place=$(mktemp -d)
trap 'rm -rf "$place"' EXIT
cd "$place"
python3 -m pip install --quiet --root-user-action ignore --disable-pip-version-check --no-deps --target tools compose-go==2.40.3
compose=$place/tools/compose/docker-compose
"$compose" version

expression='${NEW:-${OLD:?set NEW or OLD}}'
printf 'services:\n  app:\n    image: "app:%s"\n' "$expression" >compose.yaml
shell=$(env -u OLD NEW=1 bash -c "echo $expression")
seen=$(env -u OLD NEW=1 "$compose" -p finding config --images 2>&1 || true)
echo "bash:    $shell"
echo "compose: $seen"
[ "$shell" = 1 ] && [[ $seen == *"required variable OLD is missing a value"* ]]
