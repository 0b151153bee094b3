----------------------------- MODULE StoreCopies -----------------------------
(* Hosts may start with a copy of the state store: a test copy, or the one   *)
(* that a move leaves behind. A copy has the id, the ownership record and    *)
(* the fencing tokens of its original, so it passes every check in           *)
(* StoreOwners and FencedCommits.                                            *)
(*                                                                           *)
(* The log admits only hosts whose store has the namespace's id. That        *)
(* protects acknowledged writes only if an operator changes the id of the    *)
(* copy that the cluster must not use, before any host reaches it. Running   *)
(* hosts never compare the id again.                                         *)
(*                                                                           *)
(* Not modelled: leases and tokens, which let only one host write at a time, *)
(* and the leader's report of two copies, which changes no state.            *)
(*                                                                           *)
(* In the code: core/state/store_owners.py, cli/store.py.                    *)
EXTENDS Naturals

CONSTANTS
  Hosts,
  Writes,     \* how many writes the hosts may acknowledge
  ChangesId,  \* whether the operator runs `callboard store change-id`
  Redirects   \* whether the address of a running host may begin to lead to the other store

VARIABLES
  \* @owner: host
  uses,       \* host: its store, or None while it is stopped
  \* @owner: network
  acked,      \* the number of writes that callers have seen acknowledged
  id,         \* store: its id, or None while it does not exist
  data        \* store: the writes that it holds

vars == <<uses, acked, id, data>>

None == "none"
Stores == {"original", "copy"}
NamespaceId == "first"
UnwantedId == IF ChangesId THEN "changed" ELSE NamespaceId

Init ==
    /\ uses = [h \in Hosts |-> None]
    /\ acked = 0
    /\ id = [s \in Stores |-> IF s = "original" THEN NamespaceId ELSE None]
    /\ data = [s \in Stores |-> {}]

-----------------------------------------------------------------------------
\* A host starts with either address.
\* @actor: host h
Join(h, s) ==
    /\ uses[h] = None
    /\ id[s] = NamespaceId
    /\ uses' = [uses EXCEPT ![h] = s]
    /\ UNCHANGED <<acked, id, data>>

\* @actor: host h
Stop(h) ==
    /\ uses[h] # None
    /\ uses' = [uses EXCEPT ![h] = None]
    /\ UNCHANGED <<acked, id, data>>

\* @actor: host h
Write(h) ==
    /\ uses[h] # None /\ acked < Writes
    /\ acked' = acked + 1
    /\ data' = [data EXCEPT ![uses[h]] = @ \cup {acked + 1}]
    /\ UNCHANGED <<uses, id>>

Copies(unwanted) ==
    /\ id["copy"] = None
    /\ id' = [s \in Stores |-> IF s = unwanted THEN UnwantedId ELSE NamespaceId]
    /\ data' = [data EXCEPT !["copy"] = data["original"]]
    /\ UNCHANGED <<uses, acked>>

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
    /\ UNCHANGED <<acked, id, data>>

Next ==
    \/ \E h \in Hosts : Stop(h) \/ Write(h)
    \/ \E h \in Hosts, s \in Stores : Join(h, s) \/ Redirect(h, s)
    \/ CopyForTests
    \/ Move

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
\* The store of each running host holds every acknowledged write.
HostsSeeAllWrites == \A h \in Hosts : uses[h] # None => data[uses[h]] = 1..acked

TypeOK ==
    /\ uses \in [Hosts -> Stores \cup {None}]
    /\ acked \in 0..Writes
    /\ id \in [Stores -> {None, NamespaceId, UnwantedId}]
    /\ data \in [Stores -> SUBSET (1..Writes)]
=============================================================================
