"""Counts each event exactly once, even if a response is lost or the event is delivered again.
Reads one event ID per line from standard input, as a consumer would from a message queue.

Usage: printf 'a\\nb\\na\\n' | python counter.py [KEY]
"""

import sys

import hearth


def main(key="visits"):
    with hearth.Client() as client:
        for line in sys.stdin:
            event = line.removesuffix("\n").removesuffix("\r")
            try:
                # The idempotency key comes from the event, so it is the same after a restart. The
                # cluster remembers it for `idempotency.window`, 10 minutes by default.
                result = client.txn(hearth.op.add(key), idempotency_key=f"{key}/{event}")
            except ValueError as error:
                sys.exit(f"invalid event ID {event!r}: {error}")
            print(f"{event} was already counted" if result.replayed else f"counted {event}",
                  flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
