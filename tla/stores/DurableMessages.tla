---------------------------- MODULE DurableMessages ---------------------------
(* Messages from one actor to another, numbered from 1. The sender's commit  *)
(* inserts a row. Its host calls the receiver with the oldest row. The       *)
(* receiver's commit deletes the row, and is rejected if it is gone.         *)
(*                                                                           *)
(* Calls and commits may be lost, repeated or late, and may come from former *)
(* owners. Not modelled: the receiver's versions and all fencing tokens      *)
(* (FencedCommits), overlapping turns (spec/model/turns.py) and backoff.     *)
(*                                                                           *)
(* In the code: host/runtime/reminders/messages.py, host/stores/base.py.     *)
EXTENDS Naturals, Sequences

CONSTANT MaxVersion  \* the sender sends nothing from this version on

VARIABLES
  \* @owner: network
  sent,         \* the sender's stored state: how many messages it has sent
  version,      \* the version of that state
  rows,         \* the stored messages
  received,     \* the receiver's stored state: the messages that took effect
  sends,        \* the sender's commits: [message, expected version]
  calls,        \* the messages with which the receiver was called
  runs,         \* the receiver's commits: the messages whose method returned
  \* @owner: host
  unconfirmed,  \* the message whose commit the sender's host awaits, or 0
  delivering,   \* whether that host is looking for rows
  \* @owner: ghost
  moved         \* whether the sender has had an earlier host

store == <<sent, version, rows, received>>
host == <<unconfirmed, delivering, moved>>
vars == <<store, host, sends, calls, runs>>

Init ==
  /\ sent = 0 /\ version = 0 /\ rows = {} /\ received = <<>>
  /\ sends = {} /\ calls = {} /\ runs = {}
  /\ unconfirmed = 0 /\ delivering = FALSE /\ moved = FALSE

\* @actor: host
Send ==
  /\ unconfirmed = 0 /\ version < MaxVersion
  /\ sends' = sends \cup {[message |-> sent + 1, expected |-> version]}
  /\ unconfirmed' = sent + 1 /\ delivering' = TRUE
  /\ UNCHANGED <<store, moved, calls, runs>>

\* @actor: store
StoreSend(c) ==
  /\ c.expected = version /\ version' = version + 1
  /\ sent' = c.message /\ rows' = rows \cup {c.message}
  /\ UNCHANGED <<received, host, sends, calls, runs>>

(* The response arrives, or an empty commit takes the expected version. The  *)
(* message is never written again, because it may have been delivered.       *)
\* @actor: host
Settle ==
  /\ unconfirmed # 0 /\ unconfirmed' = 0
  /\ version' = IF sent < unconfirmed THEN version + 1 ELSE version
  /\ sends' = sends
  /\ UNCHANGED <<sent, rows, received, delivering, moved, calls, runs>>

\* @actor: host
Call(m) ==
  /\ delivering /\ \A other \in rows : m <= other
  /\ calls' = calls \cup {m}
  /\ UNCHANGED <<store, host, sends, runs>>

\* @actor: host
StopDelivering ==
  /\ rows = {} /\ unconfirmed = 0 /\ delivering' = FALSE
  /\ UNCHANGED <<store, unconfirmed, moved, sends, calls, runs>>

\* @actor: environment
Move ==
  /\ moved' = TRUE /\ unconfirmed' = 0 /\ delivering' = FALSE
  /\ UNCHANGED <<store, sends, calls, runs>>

\* @actor: host
Scan ==
  /\ rows # {} /\ delivering' = TRUE
  /\ UNCHANGED <<store, unconfirmed, moved, sends, calls, runs>>

(* The code first looks for the row, which only saves needless runs.         *)
\* @actor: host
Run(m) == runs' = runs \cup {m} /\ UNCHANGED <<store, host, sends, calls>>

\* @actor: store
StoreRun(m) ==
  /\ m \in rows /\ rows' = rows \ {m}
  /\ received' = Append(received, m)
  /\ UNCHANGED <<sent, version, host, sends, calls, runs>>

Deliver ==
  \/ \E m \in rows : Call(m)
  \/ \E m \in calls : Run(m)
  \/ \E m \in runs : StoreRun(m)

Next ==
  \/ Send \/ Settle \/ StopDelivering \/ Move \/ Scan \/ Deliver
  \/ \E c \in sends : StoreSend(c)

Spec == Init /\ [][Next]_vars /\ SF_vars(Deliver) /\ WF_vars(Scan)

(* Each message that was sent has taken effect once, in order, or is stored. *)
MessagesApplyOnce ==
  /\ received = [m \in 1..Len(received) |-> m]
  /\ Len(received) <= sent /\ rows = (Len(received) + 1)..sent

(* Only a former host's messages wait for a scan, which can take an hour.    *)
DeliveryNeedsNoScan == rows # {} /\ ~moved => delivering

MessagesArrive == <>[](Len(received) = sent)
===============================================================================
