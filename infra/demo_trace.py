"""Prints the ID of the first trace with an error since a time such as 2027-01-01T12:00:00Z.

demo.sh runs this program in a container. It prints nothing until Jaeger has received such a trace.
"""

import json
import sys
import urllib.parse
import urllib.request

# The filter for tags differs between the releases of Jaeger, so this program reads the status.
query = {
    "query.service_name": "reknit-membership",
    "query.start_time_min": sys.argv[1],
    "query.start_time_max": "2100-01-01T00:00:00Z",
}
url = f"http://jaeger:16686/api/v3/traces?{urllib.parse.urlencode(query)}"
with urllib.request.urlopen(url, timeout=10) as response:  # noqa: S310
    chunks = [json.loads(line)["result"] for line in response if line.strip()]
