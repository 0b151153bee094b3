"""Delivers the durable messages of this host's actors (tla/stores/DurableMessages.tla).

Suppose that 50 orders each send a message to the stock of one article, which takes 6 s for each. If all 50 called it
together, most calls would time out, some in the middle of the method, and other callers would wait behind them. And if
the method crashed its host, each order would have to learn that from a crash of its own.

So delivery is organized by receiver. A sender and a receiver are a *pair*, whose messages form a queue in the store. A
host's pairs with the same receiver form a *line*, in which they take turns, and share what they learn about crashes.
The receiver's host has one rule too: it sends back a message that waits too long behind another (`load/shedding.py`).

`pairs` decides when a pair may make an attempt, `delivery` makes it, and `stuck` tells operators about pairs that
fail or fall behind. Messages are stored as reminder rows, so `reminders/scanner.py` finds those of earlier owners.
"""
