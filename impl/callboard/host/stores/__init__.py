"""State stores: the `StateStore` interface in `base`, and its implementations in `memory`, `sqlite` and `postgres`.

Read `memory` first: it is the shortest statement of what every store does. The three share `checks` and `fencing`,
and the SQL stores `batching`. `rows` says how messages and receipts are stored as reminders and entries.

Above them, `ownership` and `identity` tie a store to one cluster, and `direct` serves the command line.
"""
