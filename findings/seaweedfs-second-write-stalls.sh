#!/usr/bin/env bash
# SeaweedFS 4.18, just started on an empty folder: the first PUT is answered at once, and the second
# one takes more than ten seconds. So a health check that writes once does not show readiness. The
# master makes one volume, and then waits for more volume servers before it makes the others.
# Seen, in seconds: [0.2, 13.2, 0.0, 0.0, 0.0]
# Needs micromamba, Python, and the ports 18300 to 18303 and 28300 to 28303.
set -euo pipefail
folder=$(mktemp -d)
trap 'kill -9 ${server:-} 2>/dev/null; wait 2>/dev/null; rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/store" -c conda-forge seaweedfs=4.18
python3 -m pip install --quiet --target client boto3==1.45.8 botocore==1.45.8
echo '{"identities": [{"name": "a", "actions": ["Admin"],
    "credentials": [{"accessKey": "a", "secretKey": "b"}]}]}' >users
store/bin/weed server -dir=. -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.peers=none -volume.max=30 \
    -s3 -s3.config=users -s3.port.iceberg=0 \
    -s3.port=18300 -master.port=18301 -volume.port=18302 -filer.port=18303 >log 2>&1 &
server=$!
for _ in $(seq 600); do (: </dev/tcp/127.0.0.1/18300) 2>/dev/null && break; sleep 0.1; done

PYTHONPATH=client python3 - <<'PYTHON'
import time

import boto3

s3 = boto3.Session("a", "b").client("s3", endpoint_url="http://127.0.0.1:18300")
s3.create_bucket(Bucket="shop")
seconds = []
for key in "abcde":
    begun = time.monotonic()
    s3.put_object(Bucket="shop", Key=key, Body=b"data")
    seconds.append(round(time.monotonic() - begun, 1))
print(seconds)
assert seconds.pop(1) > 8 and max(seconds) < 3
PYTHON
