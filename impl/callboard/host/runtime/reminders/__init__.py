"""Reminders: kept in the state store, delivered as turns by whichever host serves the actor, at least once.

A host scans the store for reminders of slots when it is granted them, and then again for all its slots: first after
`scan_ms`, and after twice as long each further time, up to `SCAN_MAX_MS`. In memory it keeps only when the reminders
are due that come before the next scan. A delivery is a turn: it reads the reminder from the store, calls `on_reminder`,
and commits the handler's changes together with the reminder's deletion or next time, unless it was replaced meanwhile.
If the host dies before that, the next owner delivers the reminder again. `on_reminder` may make this commit itself, in
a transaction of the application (`finish` of the stores): then the host only reads what that transaction has left.

A delivery waits for its turn as calls do, but without a deadline. While it waits, and when it has run for long, it does
not count towards the deliveries that may run at once, so that it holds up no others. No delivery begins while
`accesses_max` others wait for the store, not counting those whose access has failed for long.

A host counts each attempt in the store before the handler begins. So the next owner knows if the last host died during
the delivery, and waits before it tries again: 1 s after the first lost attempt, then 16 s, 4 min and an hour. So a
handler that ends its process each time costs few hosts. An exception or a graceful move resets this count.

A reminder never comes before its time, by the `SteadyClock` of the host that delivers it. It comes as soon as the actor
has a turn for it, and after the handoff if its host has died. If a host wrote it after losing the slot, it may be late
by `scan_ms` and the time from loss to write. Of all times that passed while nobody served the actor, only one is
delivered. If a reminder was set by a clock that was far ahead, a host computes its time anew.

`scanner` finds stored reminders, `queue` orders them by time, `delivery` runs them, and `service` is what actors call.
"""
