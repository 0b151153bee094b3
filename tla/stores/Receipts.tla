------------------------------- MODULE Receipts -------------------------------
(* Calls to an idempotent method of one actor. A commit is atomic and fenced *)
(* (FencedCommits), so a crash loses a request, a reply, or the unsaved part *)
(* of a turn. Requests overtake each other, and calls may share a key.       *)
(*                                                                           *)
(* Assumed: callers use a key only within its period. Any reading of a wall  *)
(* clock may be wrong, but a host trusts only a time that has lasted, and    *)
(* that time is right. Not modelled: overlapping turns (OverlappingTurns),   *)
(* timeouts and backoff, and read-only methods.                              *)
(*                                                                           *)
(* Above an action, @code names its Python function, and @check what tests   *)
(* it.                                                                       *)
(* To check the code: python -m harness.traces --spec Receipts               *)
EXTENDS Naturals

CONSTANTS
  MaxCall,     \* calls are numbered from 1
  MaxKey,      \* so are keys
  MaxAttempts  \* of each call

VARIABLES
  \* @owner: network
  key,        \* by call
  arguments,  \* by call: 1 or 2
  requests,   \* <<call, attempt>>
  replies,    \* <<call, attempt, outcome>>
  receipt,    \* by key, in the store: the answer, the arguments' digest, the expiry
  \* @owner: client
  sent,       \* by call: the attempts so far
  seen,       \* by call: what the application was told, or "open"
  \* @owner: host
  floor,      \* a key above it has no receipt, unless it is in `recent`
  recent,
  \* @owner: ghost
  effects,    \* by key and arguments: how many runs have stored a change
  ran         \* the calls whose own attempts have stored a change

call == <<key, arguments>>
client == <<sent, seen>>
store == <<receipt, effects, ran>>
memory == <<floor, recent>>
vars == <<call, client, requests, replies, store, memory>>

Calls == 1..MaxCall
Keys == 1..MaxKey
Outcomes == {"result", "exception", "reused", "rejected", "unknown"}
None == [answer |-> "none", arguments |-> 0, stamp |-> 0]
Max(S) == CHOOSE m \in S \cup {0} : \A n \in S : n <= m

(* A reading of the wall clock is behind, right or ahead, by a whole period. *)
(* A receipt's `stamp` is the reading from which its expiry was computed.    *)
Readings == 1..3
Trusted == 2
Latest(reading) == IF reading > Trusted THEN reading ELSE Trusted
Earliest(reading) == IF reading < Trusted THEN reading ELSE Trusted

Init ==
  /\ key \in [Calls -> Keys] /\ arguments \in {f \in [Calls -> 1..2] : f[1] = 1}
  /\ requests = {} /\ replies = {} /\ receipt = [k \in Keys |-> None]
  /\ sent = [c \in Calls |-> 0] /\ seen = [c \in Calls |-> "open"]
  /\ floor = 0 /\ recent = {}
  /\ effects = [k \in Keys |-> [a \in 1..2 |-> 0]] /\ ran = {}

(* A repeat follows a lost connection, so earlier requests may still arrive. *)
\* @code: impl/callboard/host/client/repeats.py::Repeater._call_once
\* @check: tla/check Receipts
\* @check: make properties ONLY=receipts (tests/properties/store_walks.py)
\* @actor: client c
Send(c) ==
  /\ seen[c] = "open" /\ sent[c] < MaxAttempts
  /\ sent' = [sent EXCEPT ![c] = @ + 1]
  /\ requests' = requests \cup {<<c, sent[c] + 1>>}
  /\ UNCHANGED <<call, seen, replies, store, memory>>

(* "rejected" is any error which says that an attempt has stored nothing.    *)
(* After an unanswered attempt, that is not known of the call.               *)
\* @code: impl/callboard/host/client/repeats.py::Repeater._call_once
\* @check: tla/check Receipts
\* @check: make properties ONLY=receipts (tests/properties/store_walks.py)
\* @actor: client c
Return(c, what) ==
  /\ seen[c] = "open" /\ sent[c] > 0
  /\ what = "unknown" \/ <<c, sent[c], what>> \in replies
  /\ what = "rejected" => sent[c] = 1
  /\ seen' = [seen EXCEPT ![c] = what]
  /\ UNCHANGED <<call, sent, requests, replies, store, memory>>

Take(c, n) == <<c, n>> \in requests /\ requests' = requests \ {<<c, n>>}
Reply(c, n, what) == replies' = replies \cup {<<c, n, what>>}
Find(k) == IF k <= floor \/ k \in recent THEN receipt[k] ELSE None
Put(c, answer) ==
  \E stamp \in {Latest(reading) : reading \in Readings} :
    receipt' = [receipt EXCEPT ![key[c]] =
                  [answer |-> answer, arguments |-> arguments[c], stamp |-> stamp]]
Apply(c) ==
  /\ effects' = [effects EXCEPT ![key[c]][arguments[c]] = @ + 1]
  /\ ran' = ran \cup {c}

(* The host is overloaded, the method declines for now, or the host cannot   *)
(* honor the key: it is of an older release, or cannot decode the receipt.   *)
\* @code: impl/callboard/host/actor/methods.py::Method.decode_arguments
\* @check: tla/check Receipts
\* @check: make properties ONLY=receipts (tests/properties/store_walks.py)
\* @actor: host
Reject(c, n) ==
  /\ Take(c, n) /\ UNCHANGED <<call, client, receipt, memory>>
  /\ Reply(c, n, "rejected") /\ UNCHANGED <<effects, ran>>

\* @code: impl/callboard/host/runtime/turns/keyed_calls.py::KeyedCall.find_answer
\* @check: tla/check Receipts
\* @check: make properties ONLY=receipts (tests/properties/store_walks.py)
\* @actor: host
Repeat(c, n) ==
  LET found == Find(key[c]) IN
  /\ Take(c, n) /\ found # None
  /\ Reply(c, n, IF found.arguments = arguments[c] THEN found.answer ELSE "reused")
  /\ UNCHANGED <<call, client, store, memory>>

(* A run may also delete the actor, which changes no other receipt.          *)
\* @code: impl/callboard/host/runtime/turns/keyed_calls.py::KeyedCall.__call__
\* @check: tla/check Receipts
\* @check: make properties ONLY=receipts (tests/properties/store_walks.py)
\* @actor: host
Run(c, n) ==
  /\ Take(c, n) /\ Find(key[c]) = None
  /\ recent' = recent \cup {key[c]} /\ UNCHANGED <<call, client, floor>>
  /\ \/ Apply(c) /\ Put(c, "result") /\ Reply(c, n, "result")
     \* a rollback, which may end the activation, and then a commit of the receipt alone
     \/ Put(c, "exception") /\ Reply(c, n, "exception") /\ UNCHANGED <<effects, ran>>
     \* a crash, or a failure of the store, before any commit
     \/ UNCHANGED <<store, replies>>
     \* a savepoint during the method, and then a crash
     \/ Apply(c) /\ Put(c, "unknown") /\ UNCHANGED replies

\* @code: impl/callboard/host/runtime/transactions/receipts.py::Receipts._read_floor
\* @check: tla/check Receipts
\* @check: make properties ONLY=receipts (tests/properties/store_walks.py)
\* @actor: host
Activate ==
  /\ floor' = Max({k \in Keys : receipt[k] # None}) /\ recent' = {}
  /\ UNCHANGED <<call, client, requests, replies, store>>

\* @code: impl/callboard/host/runtime/transactions/receipts.py::_Recent.add
\* @check: tla/check Receipts
\* @check: make properties ONLY=receipts (tests/properties/store_walks.py)
\* @actor: host
Trim(k) ==
  /\ k \in recent /\ \A other \in recent : k <= other
  /\ recent' = recent \ {k} /\ floor' = Max({k, floor})
  /\ UNCHANGED <<call, client, requests, replies, store>>

(* Any turn deletes the actor. The store spares its receipts, and the next   *)
(* activation looks for them although the actor has no state.                *)
\* @code: impl/callboard/host/stores/memory.py::MemoryStore.commit
\* @check: tla/check Receipts
\* @check: make properties ONLY=receipts (tests/properties/store_walks.py)
\* @actor: host
Delete ==
  /\ receipt' = receipt
  /\ floor' = Max({k \in Keys : receipt'[k] # None})
  /\ recent' = {} /\ UNCHANGED <<call, client, requests, replies, effects, ran>>

(* No attempt begins after its call's deadline. A call that has its answer   *)
(* may not have reached that yet.                                            *)
\* @actor: environment
Deadline(c) ==
  /\ seen[c] # "open" /\ \E m \in requests : m[1] = c
  /\ requests' = {m \in requests : m[1] # c}
  /\ UNCHANGED <<call, client, replies, store, memory>>

HasEnded(k) ==
  /\ \A c \in Calls : key[c] = k => seen[c] # "open"
  /\ \A m \in requests : key[m[1]] # k

(* A host's timer or `forget_unused` removes a receipt after its period, and *)
(* after the deadlines of its calls. Only time tells them that, so they also *)
(* remove it if their clock is ahead of the one that stamped it.             *)
\* @code: impl/callboard/host/runtime/transactions/receipts.py::Receipts.sweep
\* @check: tla/check Receipts
\* @check: make properties ONLY=receipts (tests/properties/store_walks.py)
\* @actor: environment
Sweep(k) ==
  /\ HasEnded(k) \/ \E reading \in Readings : Earliest(reading) > receipt[k].stamp
  /\ receipt' = [receipt EXCEPT ![k] = None]
  /\ UNCHANGED <<call, client, requests, replies, effects, ran, memory>>

Next ==
  \/ Activate \/ Delete
  \/ \E k \in Keys : Trim(k) \/ Sweep(k)
  \/ \E c \in Calls : Send(c) \/ Deadline(c)
  \/ \E c \in Calls, what \in Outcomes : Return(c, what)
  \/ \E c \in Calls, n \in 1..MaxAttempts : Reject(c, n) \/ Repeat(c, n) \/ Run(c, n)

Spec == Init /\ [][Next]_vars

(* At most one run of a key stores a change. *)
CallsApplyOnce == \A k \in Keys : effects[k][1] + effects[k][2] <= 1

(* What the application was told is true, and stays true. *)
AnswersAreTrue ==
  \A c \in Calls :
    LET mine == effects[key[c]][arguments[c]] IN
    /\ seen[c] = "result" => mine = 1
    /\ seen[c] \in {"exception", "reused"} => mine = 0
    /\ seen[c] = "rejected" => c \notin ran
===============================================================================
