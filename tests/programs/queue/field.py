"""Prints one field of each entry of `mosq list --json`. `node` is that of its first share."""
import json
import sys

entries = json.load(sys.stdin)
for entry in entries:
    entry["node"] = entry["shares"][0]["node"] if entry["shares"] else None
print(*(entry[sys.argv[1]] for entry in entries))
