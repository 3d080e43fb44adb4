#!/usr/bin/env bash
# docker compose silently drops everything from the first unquoted & ; | < or > of a `command` that is written as a string,
# also in the middle of a word. The Compose specification (05-services.md, "command") says that no shell runs the string.
#
# Expected: without a shell, & is an ordinary character, so the URL and the option after it reach the program.
# Seen with docker compose 2.40.3, which prints no warning and exits with 0:
#
#     written: serve --db postgres://db/app?sslmode=disable&connect_timeout=5 --port 80
#     read:    ["serve", "--db", "postgres://db/app?sslmode=disable"]
#
# Needs x86-64 Linux and python3 with pip. No Docker daemon is used. Exits with 0 while compose behaves so.
set -euo pipefail
place=$(mktemp -d)
trap 'rm -rf "$place"' EXIT
cd "$place"
python3 -m pip install --quiet --root-user-action ignore --disable-pip-version-check --no-deps --target tools compose-go==2.40.3
compose=$place/tools/compose/docker-compose
"$compose" version

command='serve --db postgres://db/app?sslmode=disable&connect_timeout=5 --port 80'
printf 'services:\n  app:\n    image: app\n    command: %s\n' "$command" >compose.yaml
"$compose" -p finding config --format json >project.json 2>messages
seen=$(python3 -c 'import json; print(json.dumps(json.load(open("project.json"))["services"]["app"]["command"]))')
echo "written: $command"
echo "read:    $seen"
[ ! -s messages ] && [ "$seen" = '["serve", "--db", "postgres://db/app?sslmode=disable"]' ]
