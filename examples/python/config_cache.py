"""Keeps a copy of the keys under a prefix in memory, and prints it after each change.

Usage: python config_cache.py [PREFIX]
"""

import contextlib
import json
import sys

import hearth


def follow(client, prefix):
    # Replace the cache instead of merging, so that keys deleted meanwhile disappear.
    listing = client.list(prefix)
    cache = {entry.key: entry.value.decode(errors="replace") for entry in listing.entries}
    print(f"listed at revision {listing.revision}: {json.dumps(cache)}", flush=True)

    # Starting after the revision of the list leaves no gap.
    for event in client.watch(prefix, after=listing.revision):
        if event.entry:
            cache[event.key] = event.entry.value.decode(errors="replace")
        else:
            del cache[event.key]
        print(f"changed at revision {event.revision}: {json.dumps(cache)}", flush=True)


def main(prefix="config/"):
    with hearth.Client() as client:
        while True:
            try:
                follow(client, prefix)
            except hearth.Compacted:
                print("starting over: the next changes were compacted", file=sys.stderr)
            except hearth.Unavailable as error:
                print(f"starting over: {error}", file=sys.stderr)


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        main(*sys.argv[1:])
