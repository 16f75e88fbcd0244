"""Prints the ID of the first trace with an error since a time such as 2027-01-01T12:00:00Z.

demo.sh runs this program in a container. It fails until Jaeger has received such a trace.
"""

import base64
import json
import sys
import urllib.parse
import urllib.request

failed_spans = []


def collect(item: dict) -> dict:
    """Keep a JSON object if it is a failed span. Its nesting differs between releases of Jaeger."""
    if "spanId" in item and item.get("status", {}).get("code") in (2, "STATUS_CODE_ERROR"):
        failed_spans.append(item)
    return item


query = {
    "query.serviceName": "reknit-membership",
    "query.startTimeMin": sys.argv[1],
    "query.startTimeMax": "2100-01-01T00:00:00Z",
}
url = f"http://jaeger:16686/api/v3/traces?{urllib.parse.urlencode(query)}"
with urllib.request.urlopen(url, timeout=10) as response:
    for line in response:
        json.loads(line, object_hook=collect)
if not failed_spans:
    sys.exit("Jaeger has no trace with an error")
trace = min(failed_spans, key=lambda span: int(span["startTimeUnixNano"]))["traceId"]
if trace.endswith("="):  # The old Jaeger of the tests encodes the ID in base64.
    trace = base64.b64decode(trace).hex()
print(trace)  # noqa: T201
