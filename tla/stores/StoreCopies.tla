----------------------------- MODULE StoreCopies -----------------------------
(* Hosts may start with a copy of the state store: a test copy, or the one   *)
(* that a move leaves behind. A copy has the id, the ownership record and    *)
(* the fencing tokens of its original, so it passes every check in           *)
(* StoreOwners and FencedCommits.                                            *)
(*                                                                           *)
(* A host joins only if its store has the namespace's id, is the one that    *)
(* the running hosts use, and has not fallen behind. For the last check,     *)
(* hosts advance a counter in the store after they write, and the log        *)
(* records it. A crash can come between a write and that record. Only a      *)
(* changed id then rejects a copy that was made just before the write.       *)
(*                                                                           *)
(* The counter in a hello is old when it arrives, and a slow host may never  *)
(* keep up with busy members. So the leader demands a fixed number: the one  *)
(* that it knew at the first hello. Only a store in use can catch up to it.  *)
(*                                                                           *)
(* A running host may be led to the other store. It stops once it reads a    *)
(* counter below one that it has seen, and never advances such a store.      *)
(*                                                                           *)
(* Not modelled: leases and tokens, which let only one host write at a time, *)
(* database failovers, which reset the recorded counter, and the delay of    *)
(* the hosts' reports to the leader.                                         *)
(*                                                                           *)
(* In the code: core/state/store_owners.py, core/hosts/store_copies.py and   *)
(* host/stores/identity.py. server/hosts/stores.py keeps the demands.        *)
EXTENDS Naturals

CONSTANTS
  Hosts,
  Writes,     \* how many writes the hosts may acknowledge
  ChangesId,  \* whether the operator runs `callboard store change-id`
  Crashes,    \* whether a host may stop before its writes are recorded
  Redirects   \* whether the address of a running host may begin to lead to the other store

VARIABLES
  \* @owner: host
  wrote,      \* host: whether it has written since it last advanced the counter
  known,      \* host: the highest counter that it has seen since it joined
  starts,     \* host: the store with which it is trying to join, or None
  seen,       \* host: the counter in its hello, or Unread
  \* @owner: network
  uses,       \* host: its store, or None while it is stopped
  recorded,   \* the highest counter that a host has reported
  demanded,   \* host: the counter that the leader has asked it to reach, or 0
  acked,      \* the number of writes that callers have seen acknowledged
  id,         \* store: its id, or None while it does not exist
  data,       \* store: the writes that it holds
  progress    \* store: its counter

joining == <<starts, seen, demanded>>
vars == <<joining, uses, wrote, known, recorded, acked, id, data, progress>>

None == "none"
Unread == Writes + 1
Stores == {"original", "copy"}
NamespaceId == "first"
UnwantedId == IF ChangesId THEN "changed" ELSE NamespaceId

Init ==
    /\ uses = [h \in Hosts |-> None]
    /\ wrote = [h \in Hosts |-> FALSE]
    /\ known = [h \in Hosts |-> 0]
    /\ starts = [h \in Hosts |-> None]
    /\ seen = [h \in Hosts |-> Unread]
    /\ demanded = [h \in Hosts |-> 0]
    /\ recorded = 0
    /\ acked = 0
    /\ id = [s \in Stores |-> IF s = "original" THEN NamespaceId ELSE None]
    /\ data = [s \in Stores |-> {}]
    /\ progress = [s \in Stores |-> 0]

-----------------------------------------------------------------------------
\* A host starts with either address, and reads the counter for its hello.
\* @actor: host h
Read(h, s) ==
    /\ uses[h] = None /\ id[s] # None
    /\ starts[h] \in {None, s} /\ seen[h] = Unread
    /\ starts' = [starts EXCEPT ![h] = s]
    /\ seen' = [seen EXCEPT ![h] = progress[s]]
    /\ UNCHANGED <<demanded, uses, wrote, known, recorded, acked, id, data, progress>>

\* The members may have advanced the counter since that read, so the leader asks for another one.
\* @actor: host h
ReadAgain(h) ==
    /\ seen[h] < recorded /\ demanded[h] = 0
    /\ demanded' = [demanded EXCEPT ![h] = recorded]
    /\ seen' = [seen EXCEPT ![h] = Unread]
    /\ UNCHANGED <<starts, uses, wrote, known, recorded, acked, id, data, progress>>

IsRefused(h) == seen[h] < demanded[h]

\* @actor: host h
Join(h, s) ==
    /\ starts[h] = s /\ seen[h] # Unread
    /\ id[s] = NamespaceId
    /\ \A other \in Hosts : uses[other] \in {None, s}
    /\ seen[h] >= (IF demanded[h] > 0 THEN demanded[h] ELSE recorded)
    /\ uses' = [uses EXCEPT ![h] = s]
    /\ known' = [known EXCEPT ![h] = seen[h]]
    /\ starts' = [starts EXCEPT ![h] = None]
    /\ seen' = [seen EXCEPT ![h] = Unread]
    /\ demanded' = [demanded EXCEPT ![h] = 0]
    /\ UNCHANGED <<wrote, recorded, acked, id, data, progress>>

\* A starting host exits, as when it is refused.
\* @actor: host h
GiveUp(h) ==
    /\ starts[h] # None
    /\ starts' = [starts EXCEPT ![h] = None]
    /\ seen' = [seen EXCEPT ![h] = Unread]
    /\ demanded' = [demanded EXCEPT ![h] = 0]
    /\ UNCHANGED <<uses, wrote, known, recorded, acked, id, data, progress>>

\* Without members, no location shows which store is in use, so earlier demands no longer suffice.
Leaves(h) ==
    /\ uses' = [uses EXCEPT ![h] = None]
    /\ wrote' = [wrote EXCEPT ![h] = FALSE]
    /\ known' = [known EXCEPT ![h] = 0]
    /\ LET isLast == \A other \in Hosts \ {h} : uses[other] = None
       IN demanded' = IF isLast THEN [g \in Hosts |-> 0] ELSE demanded
    /\ UNCHANGED <<starts, seen, recorded, acked, id, data, progress>>

\* @actor: host h
Stop(h) ==
    /\ uses[h] # None
    /\ Crashes \/ (~wrote[h] /\ recorded >= known[h])
    /\ Leaves(h)

\* A running host reads a lower counter than it has seen. It stops serving, and then tries to join again.
\* @actor: host h
LeaveCopy(h) == uses[h] # None /\ progress[uses[h]] < known[h] /\ Leaves(h)

\* Even an idle host reads the counter three times per lease.
\* @actor: host h
Poll(h) ==
    /\ uses[h] # None /\ progress[uses[h]] > known[h]
    /\ known' = [known EXCEPT ![h] = progress[uses[h]]]
    /\ UNCHANGED <<joining, uses, wrote, recorded, acked, id, data, progress>>

\* @actor: host h
Write(h) ==
    /\ uses[h] # None /\ acked < Writes
    /\ acked' = acked + 1
    /\ data' = [data EXCEPT ![uses[h]] = @ \cup {acked + 1}]
    /\ wrote' = [wrote EXCEPT ![h] = TRUE]
    /\ UNCHANGED <<joining, uses, known, recorded, id, progress>>

\* @actor: host h
Advance(h) ==
    /\ wrote[h] /\ progress[uses[h]] >= known[h]
    /\ known' = [known EXCEPT ![h] = progress[uses[h]] + 1]
    /\ wrote' = [wrote EXCEPT ![h] = FALSE]
    /\ progress' = [progress EXCEPT ![uses[h]] = @ + 1]
    /\ UNCHANGED <<joining, uses, recorded, acked, id, data>>

\* Host h reports the counter, and the log records it.
\* @actor: host h
Record(h) ==
    /\ uses[h] # None /\ known[h] > recorded
    /\ recorded' = known[h]
    /\ UNCHANGED <<joining, uses, wrote, known, acked, id, data, progress>>

Copies(unwanted) ==
    /\ id["copy"] = None
    /\ id' = [s \in Stores |-> IF s = unwanted THEN UnwantedId ELSE NamespaceId]
    /\ data' = [data EXCEPT !["copy"] = data["original"]]
    /\ progress' = [progress EXCEPT !["copy"] = progress["original"]]
    /\ UNCHANGED <<joining, uses, wrote, known, recorded, acked>>

\* An operator makes a test copy while hosts run.
\* @actor: environment
CopyForTests == Copies("copy")

\* An operator stops all hosts, and moves the store.
\* @actor: environment
Move ==
    /\ \A h \in Hosts : uses[h] = None
    /\ Copies("original")

\* DNS or a proxy sends the new connections of a running host to another store.
\* @actor: environment
Redirect(h, s) ==
    /\ Redirects /\ uses[h] \notin {None, s} /\ id[s] # None
    /\ uses' = [uses EXCEPT ![h] = s]
    /\ UNCHANGED <<joining, wrote, known, recorded, acked, id, data, progress>>

Next ==
    \/ \E h \in Hosts : ReadAgain(h) \/ GiveUp(h) \/ Stop(h) \/ Write(h) \/ Advance(h) \/ Record(h)
    \/ \E h \in Hosts : Poll(h) \/ LeaveCopy(h)
    \/ \E h \in Hosts, s \in Stores : Read(h, s) \/ Join(h, s) \/ Redirect(h, s)
    \/ CopyForTests
    \/ Move

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
\* The store of each running host holds every acknowledged write.
HostsSeeAllWrites == \A h \in Hosts : uses[h] # None => data[uses[h]] = 1..acked

\* No host is refused because its read was slow.
OnlyCopiesAreRefused == \A h \in Hosts : IsRefused(h) => progress[starts[h]] < recorded

\* An outdated copy never catches up with the log, so a host that has left it cannot join with it again. This needs
\* hosts that have seen the recorded counter: one that has not yet polled may still advance a recent copy.
OutdatedCopiesStayBehind == [][\A s \in Stores : id[s] # None /\ progress[s] < recorded => progress'[s] = progress[s]]_vars

TypeOK ==
    /\ known \in [Hosts -> 0..Writes]
    /\ starts \in [Hosts -> Stores \cup {None}]
    /\ seen \in [Hosts -> 0..Unread]
    /\ demanded \in [Hosts -> 0..Writes]
    /\ uses \in [Hosts -> Stores \cup {None}]
    /\ wrote \in [Hosts -> BOOLEAN]
    /\ recorded \in 0..Writes
    /\ progress \in [Stores -> 0..Writes]
    /\ acked \in 0..Writes
    /\ id \in [Stores -> {None, NamespaceId, UnwantedId}]
    /\ data \in [Stores -> SUBSET (1..Writes)]
=============================================================================
