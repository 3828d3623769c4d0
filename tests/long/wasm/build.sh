#!/bin/bash
# Usage: build.sh DIRECTORY
# Builds the projects of `orca init wasm` for JavaScript and Python, and then the applications next to this script in them.
# The components are written to DIRECTORY. `orca` must be in PATH.
set -euo pipefail

sources=$(realpath "$(dirname "$0")")
mkdir -p "$1"
cd "$1"

for language in javascript python; do
    rm -f "$language"/{service.toml,app.*,build.sh,build_entry.py,package.json,requirements.txt,wit/world.wit}
    orca init wasm --language $language --file $language/service.toml
    sh $language/build.sh
    mv $language/web.wasm $language.wasm
done

cp "$sources/pages.js" javascript/app.js
sh javascript/build.sh
mv javascript/web.wasm pages.wasm

cd python
cp "$sources/notes.py" app.py
echo 'pg8000==1.31.*' >>requirements.txt
sh build.sh
mv web.wasm ../notes.wasm

cp "$sources/streams.py" .
.venv/bin/componentize-py --wit-path wit --world wasi:http/service@0.3.0 componentize streams --output ../streams.wasm
