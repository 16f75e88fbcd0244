"""The limits of input, which docs/reference/settings.md states.

Each is far above real use, and refuses a mistake before it exhausts the machine. `MAX_SLOTS` is in
`reknit.events.options`.
"""

MAX_NODES = 100_000
MAX_LISTED_HOSTS = 10_000  # The host list must fit in one event.
MAX_PROCESSES_PER_NODE = 1024
MAX_THREADS = 4096
MAX_VALUE_LENGTH = 65_536
MAX_FILE_BYTES = 4 << 20
