----------------------------- MODULE RetriedTurns -----------------------------
(* A message or a reminder whose turn pays through an idempotent method, and *)
(* then fails or loses its host, any number of times. DurableMessages shows  *)
(* that the turn's own commit counts once, and Receipts that a key does      *)
(* while it has a receipt. This module connects the two: each attempt has    *)
(* the same key, and the receipt lasts for as long as the attempts go on.    *)
(*                                                                           *)
(* Assumed: no pause between two calls is as long as the method's period.    *)
(*                                                                           *)
(* Above an action, @code names its Python function, and @check what tests   *)
(* it. Trace validation does not cover this module.                          *)
EXTENDS Naturals

CONSTANTS
  Period,      \* for which the called method keeps an answer, in ticks
  MaxAttempts  \* of the turn

VARIABLES
  \* @owner: network
  receipt,   \* by key, in the store: the answer, and the ticks until its expiry
  payments,  \* how many runs of the called method have stored a change
  pause,     \* the ticks since the last call
  \* @owner: host
  attempts,  \* so far
  phase,     \* "waiting", "running", "called" or "done"
  key,       \* of the latest attempt
  \* @owner: ghost
  refused    \* the ticks since the method last ran, while it has an exception

store == <<receipt, payments>>
turn == <<attempts, phase, key>>
time == <<pause, refused>>
vars == <<store, turn, time>>

Keys == 1..MaxAttempts
None == [answer |-> "none", left |-> 0]

Init ==
  /\ receipt = [k \in Keys |-> None] /\ payments = 0
  /\ attempts = 0 /\ phase = "waiting" /\ key = 1
  /\ pause = 0 /\ refused = 0

(* The key is made from the stored message or reminder, on whichever host.   *)
\* @code: impl/callboard/host/common/idempotency.py::name_delivery
\* @check: tla/check RetriedTurns
\* @check: make properties ONLY=together (tests/properties/together/walk.py)
\* @actor: host
Begin ==
  /\ phase = "waiting" /\ attempts < MaxAttempts
  /\ attempts' = attempts + 1 /\ phase' = "running"
  /\ key' = key
  /\ UNCHANGED <<store, time>>

Keep(answer) == receipt' = [receipt EXCEPT ![key] = [answer |-> answer, left |-> Period]]

\* @code: impl/callboard/host/runtime/turns/keyed_calls.py::KeyedCall.__call__
\* @check: tla/check RetriedTurns
\* @check: make properties ONLY=together (tests/properties/together/walk.py)
\* @actor: host
Pay ==
  /\ phase = "running" /\ receipt[key] = None
  /\ \/ Keep("result") /\ payments' = payments + 1
     \/ Keep("exception") /\ UNCHANGED payments
  /\ phase' = "called" /\ pause' = 0 /\ refused' = 0
  /\ UNCHANGED <<attempts, key>>

(* An exception has changed nothing. If it were renewed too, the retries     *)
(* would keep a method from ever running again after its bug is fixed.       *)
\* @code: impl/callboard/host/runtime/turns/keyed_calls.py::KeyedCall._renew
\* @check: tla/check RetriedTurns
\* @check: tests/host/idempotent/test_deliveries.py::test_turn_that_fails_for_many_periods_pays_once
\* @actor: host
Renew ==
  /\ phase = "running" /\ receipt[key] # None
  /\ IF receipt[key].answer = "result" THEN Keep(receipt[key].answer) ELSE UNCHANGED receipt
  /\ phase' = "called" /\ pause' = 0
  /\ UNCHANGED <<payments, attempts, key, refused>>

(* The turn raises, its host crashes, or it commits.                         *)
\* @actor: environment
End ==
  /\ phase \in {"running", "called"}
  /\ phase' \in IF phase = "called" THEN {"waiting", "done"} ELSE {"waiting"}
  /\ UNCHANGED <<store, attempts, key, time>>

(* Time passes, and a sweep removes what has expired.                        *)
\* @actor: environment
Tick ==
  /\ pause + 1 < Period /\ pause' = pause + 1
  /\ receipt' = [k \in Keys |->
       IF receipt[k].left <= 1 THEN None ELSE [receipt[k] EXCEPT !.left = @ - 1]]
  /\ refused' = IF receipt'[key].answer = "exception" THEN refused + 1 ELSE 0
  /\ UNCHANGED <<payments, turn>>

Next == Begin \/ Pay \/ Renew \/ End \/ Tick

Spec == Init /\ [][Next]_vars

(* However long a turn is retried, its call stores at most one change. *)
RetriesPayOnce == payments <= 1

(* An exception is the answer for one period at most. *)
ExceptionsExpire == refused < Period
===============================================================================
