----------------------------- MODULE RetriedTurns -----------------------------
(* A message or a reminder whose turn pays through an idempotent method, and *)
(* then fails or loses its host, any number of times. DurableMessages shows  *)
(* that the turn's own commit counts once, and Receipts that a key does      *)
(* while it has a receipt. This module connects the two: each attempt has    *)
(* the same key, and the receipt lasts for as long as the attempts go on.    *)
(*                                                                           *)
(* A stored exception must not stall the turn. So one that has saved nothing *)
(* comes with a ticket. An attempt that fails with it leaves the ticket to   *)
(* the next, whose call then runs the method again. The network may repeat   *)
(* any attempt's call late, so each answer replaces the ticket: once a later *)
(* attempt has seen the exception, no earlier call can take it back.         *)
(*                                                                           *)
(* Assumed: no pause between two calls is as long as the method's period,    *)
(* and a call's deadline passes within a tick.                               *)
(*                                                                           *)
(* Above an action, @code names its Python function, and @check what tests   *)
(* it. Trace validation does not cover this module.                          *)
EXTENDS Naturals

CONSTANTS
  Period,      \* for which the called method keeps an answer, in ticks
  MaxAttempts  \* of the turn

VARIABLES
  \* @owner: network
  receipt,   \* by key, in the store: the answer, its ticket, and the ticks left
  payments,  \* how many runs of the called method have stored a change
  calls,     \* that can still arrive, any number of times
  pause,     \* the ticks since the last call
  \* @owner: host
  attempts,  \* so far
  phase,     \* "waiting", "calling", "answered" or "done"
  key,       \* of the latest attempt
  answer,    \* that the latest attempt has got
  ticket,    \* of that answer; before it, the one that the attempt is given
  \* @owner: ghost
  refused,   \* the ticks since the method last ran, while it has an exception
  owed       \* an attempt has failed with an exception, and nothing has interfered

store == <<receipt, payments>>
turn == <<attempts, phase, key, answer, ticket>>
time == <<pause, refused>>
vars == <<store, calls, turn, time, owed>>

Keys == 1..MaxAttempts

(* Tickets are random. The one that an attempt receives is named after that  *)
(* attempt, and all that reach no attempt are Lost.                          *)
NoTicket == 0
Lost == MaxAttempts + 1

None == [answer |-> "none", ticket |-> NoTicket, left |-> 0]
Exceptions == {"exception", "exception after a save"}

Init ==
  /\ receipt = [k \in Keys |-> None] /\ payments = 0 /\ calls = {}
  /\ attempts = 0 /\ phase = "waiting" /\ key = 1
  /\ answer = "none" /\ ticket = NoTicket
  /\ pause = 0 /\ refused = 0 /\ owed = FALSE

(* The key is made from the stored message or reminder, on whichever host.   *)
\* @code: impl/callboard/host/common/idempotency.py::name_delivery
\* @check: tla/check RetriedTurns
\* @check: make properties ONLY=together (tests/properties/together/walk.py)
\* @actor: host
Begin ==
  /\ phase = "waiting" /\ attempts < MaxAttempts
  /\ attempts' = attempts + 1 /\ phase' = "calling"
  /\ key' = key
  /\ calls' = calls \cup {[attempt |-> attempts', key |-> key', ticket |-> ticket]}
  /\ answer' = "none"
  /\ UNCHANGED <<store, ticket, time, owed>>

IsAwaited(c) == phase = "calling" /\ c.attempt = attempts
MustRun(c) ==
  \/ receipt[c.key] = None
  \/ c.ticket # NoTicket /\ c.ticket = receipt[c.key].ticket

(* Stores the receipt r with the ticket NewTicket(t), and replies. The reply *)
(* may be lost.                                                              *)
Reply(c, r, NewTicket(_)) ==
  /\ \E arrives \in {FALSE, IsAwaited(c)} :
       LET new == NewTicket(IF arrives THEN attempts ELSE Lost)
       IN /\ receipt' = [receipt EXCEPT ![c.key] = [r EXCEPT !.ticket = new]]
          /\ IF arrives THEN phase' = "answered" /\ answer' = r.answer /\ ticket' = new
                        ELSE UNCHANGED <<phase, answer, ticket>>
  /\ pause' = 0 /\ owed' = FALSE
  /\ UNCHANGED <<calls, attempts, key>>

\* @code: impl/callboard/host/runtime/turns/keyed_calls.py::KeyedCall.__call__
\* @check: tla/check RetriedTurns
\* @check: make properties ONLY=together (tests/properties/together/walk.py)
\* @actor: host
Pay ==
  \E c \in calls, a \in {"result"} \cup Exceptions :
    /\ MustRun(c)
    /\ Reply(c, [None EXCEPT !.answer = a, !.left = Period],
             LAMBDA t : IF a = "exception" THEN t ELSE NoTicket)
    /\ payments' = IF a = "exception" THEN payments ELSE payments + 1
    /\ refused' = 0

(* An exception that has changed nothing is not renewed, so that it expires  *)
(* even for a turn that catches it and then fails for another reason.        *)
\* @code: impl/callboard/host/runtime/turns/keyed_calls.py::KeyedCall._renew
\* @check: tla/check RetriedTurns
\* @check: tests/host/idempotent/test_deliveries.py::test_turn_that_fails_for_many_periods_pays_once
\* @actor: host
Renew ==
  \E c \in calls :
    LET found == receipt[c.key]
    IN /\ ~MustRun(c)
       /\ Reply(c, IF found.answer # "exception" THEN [found EXCEPT !.left = Period] ELSE found,
                LAMBDA t : IF found.ticket = NoTicket THEN NoTicket ELSE t)
       /\ UNCHANGED <<payments, refused>>

(* The attempt fails with the exception that it has got.                     *)
\* @code: impl/callboard/host/runtime/transactions/reruns.py::Reruns.run_attempt
\* @check: tla/check RetriedTurns
\* @check: make properties ONLY=together (tests/properties/together/walk.py)
\* @actor: host
Raise ==
  /\ phase = "answered" /\ answer \in Exceptions
  /\ phase' = "waiting" /\ ticket' = ticket
  /\ owed' = (answer = "exception" /\ receipt[key].ticket = attempts)
  /\ UNCHANGED <<store, calls, attempts, key, answer, time>>

(* The attempt fails for another reason, its host crashes, or it commits.    *)
(* Unless its host crashes, it passes on a ticket that has had no answer.    *)
\* @actor: environment
End ==
  /\ phase # "done"
  /\ phase' \in IF phase = "answered" THEN {"waiting", "done"} ELSE {"waiting"}
  /\ ticket' \in IF phase = "calling" THEN {NoTicket, ticket} ELSE {NoTicket}
  /\ owed' = FALSE
  /\ UNCHANGED <<store, calls, attempts, key, answer, time>>

(* Time passes, and a sweep removes what has expired.                        *)
\* @actor: environment
Tick ==
  /\ pause + 1 < Period /\ pause' = pause + 1 /\ calls' = {}
  /\ receipt' = [k \in Keys |->
       IF receipt[k].left <= 1 THEN None ELSE [receipt[k] EXCEPT !.left = @ - 1]]
  /\ refused' = IF receipt'[key].answer = "exception" THEN refused + 1 ELSE 0
  /\ UNCHANGED <<payments, turn, owed>>

Next == Begin \/ Pay \/ Renew \/ Raise \/ End \/ Tick

Spec == Init /\ [][Next]_vars

(* However long a turn is retried, its call stores at most one change. *)
RetriesPayOnce == payments <= 1

(* A turn that has caught the exception and committed is never contradicted. *)
CaughtExceptionsStay == phase = "done" /\ answer = "exception" => payments = 0

(* After an attempt has failed with an exception, the next one's call runs. *)
ExceptionsDoNotStall == owed => \A c \in calls : IsAwaited(c) => MustRun(c)

(* An exception is the answer for one period at most. *)
ExceptionsExpire == refused < Period
===============================================================================
