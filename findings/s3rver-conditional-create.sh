#!/usr/bin/env bash
# s3rver 3.7.1: a conditional create overwrites an existing object.
#
# Expected: a PUT with `If-None-Match: *` fails with 412 if the object exists, as on S3, or with another
# error if the server does not support it. Seen: s3rver returns 200 and overwrites the object, although it
# honours the same header on a GET and returns 304. A lock or log that relies on this passes tests with one
# writer, and loses data with two.
#
# For users: before relying on a server, create the same object twice and check that the second attempt fails.
set -euo pipefail

PORT=${PORT:-36480}
work=$(mktemp -d)
server=''
trap '[[ -z $server ]] || { kill "$server"; wait "$server" || true; }; rm -rf "$work"' EXIT

npm install --silent --no-audit --no-fund --prefix "$work" s3rver@3.7.1
"$work"/node_modules/.bin/s3rver --directory "$work/data" --address 127.0.0.1 --port "$PORT" \
    --silent --configure-bucket bucket >"$work/log" 2>&1 &
server=$!

# call [OPTION...]: prints the body and the status
call() {
    curl --silent --retry 30 --retry-delay 1 --retry-connrefused --write-out ' %{http_code}\n' \
        --user S3RVER:S3RVER --aws-sigv4 aws:amz:us-east-1:s3 --header 'x-amz-content-sha256: UNSIGNED-PAYLOAD' \
        "$@" "http://127.0.0.1:$PORT/bucket/object"
}
create() { call --request PUT --header 'If-None-Match: *' --header 'Content-Type: text/plain' --data "$1"; }

first=$(create one)
second=$(create two)
found=$(call)
read=$(call --header 'If-None-Match: *')
echo "created:$first, created again:$second; content: $found; conditional read:$read"
[[ $first == ' 200' && $second == ' 200' && $found == 'two 200' && $read == ' 304' ]] || {
    echo 'CHANGED: the second create no longer overwrites the first, or reads differ'
    exit 1
}
