"""Publishes the address of a service instance for as long as the process lives.

Usage: python service_registration.py [KEY [ADDRESS]]
"""

import contextlib
import sys

import hearth


def main(key="services/web/1", address="10.0.0.7:80"):
    with hearth.Client() as client:
        while True:
            try:
                # The key disappears when the block is left, or one TTL after a crash.
                with client.session(ttl=10, name=address) as session:
                    client.put(key, address, session=session)
                    print(f"registered {key} in session {session.id}", flush=True)
                    session.wait_lost()
            except (hearth.Lost, hearth.Unavailable, hearth.OutcomeUnknown,
                    hearth.Rejected) as error:
                if isinstance(error, hearth.Rejected) and error.code != "session_not_found":
                    raise
                print(f"starting over: {error}", file=sys.stderr)


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        main(*sys.argv[1:])
