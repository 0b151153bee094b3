---------------------------- MODULE NamespaceLives ----------------------------
(* Recreating a deleted exclusive namespace, and restoring one into a new    *)
(* cluster. No version or fencing token is reused, and no host serves        *)
(* concurrently with a host from an earlier lifetime of the namespace.       *)
(*                                                                           *)
(* The log keeps the watermark of a deleted namespace: its highest version   *)
(* and token.  To free the name, it merges the watermark into a floor that   *)
(* all names share.  A new cluster knows neither these nor the former hosts. *)
(* It has a higher generation, and each of its namespaces begins with one    *)
(* tombstone, Former, that stands for all hosts that served before.          *)
(*                                                                           *)
(* The module assumes that the operator stops the old cluster before a       *)
(* restore (FormerClusterStops). Otherwise the old cluster keeps renewing    *)
(* leases past the new cluster's wait, and two hosts serve one slot. Tokens  *)
(* increase even then, so a fencing store rejects an old host's writes once  *)
(* a new host has written.                                                   *)
(*                                                                           *)
(* ExclusiveHandoff covers events within one lifetime. Here there is one     *)
(* slot, owned by the only member, and a host whose lease expires never      *)
(* returns.                                                                  *)
(*                                                                           *)
(* In the code: core/state/deleted_namespaces.py and slot_membership.py.     *)
EXTENDS Naturals, TLC

CONSTANTS
  Hosts,              \* incarnations: each becomes a member at most once
  Generations,        \* of clusters; 0 is the first one
  FormerClusterStops

VARIABLES
  \* @owner: server
  generation,
  exists,             \* whether the cluster has the namespace
  version, fence,     \* the highest that the namespace has used
  watermark,          \* highest version and token of the deleted namespace
  floor,              \* merged watermark of all forgotten names
  owner,              \* the member that owns the slot, or Nobody
  tombs,              \* tombstones: the slot is granted when there are none
  issued,             \* incarnations that were ever members
  \* @owner: host
  grant,              \* fencing token of the host's grant, 0 if none
  \* @owner: environment
  lease,              \* "none", "running" or "over"
  former,             \* hosts that an old cluster still considers members
  old,                \* hosts whose running lease was given before the newest restore
  \* @owner: network
  grants,
  \* @owner: ghost
  tables              \* every version with its owner

vars == <<generation, exists, version, fence, watermark, floor, owner, tombs, issued, grant, lease, former,
          old, grants, tables>>

Nobody == "nobody"
Former == "former"
NoWatermark == [version |-> 0, fence |-> 0]

\* Versions, and fencing tokens, per generation. This bounds nothing: TypeOK checks that they suffice.
Numbers == 100
First(g) == g * Numbers
Highest(a, b) == IF a > b THEN a ELSE b
Merge(a, b) == [version |-> Highest(a.version, b.version), fence |-> Highest(a.fence, b.fence)]

\* The slot is granted to its owner when no earlier owner can serve any more.
Grants(o, t, f) == IF o # Nobody /\ t = {} THEN {[to |-> o, fence |-> f]} ELSE {}

Init ==
    /\ generation = 0 /\ exists = FALSE /\ version = 0 /\ fence = 0 /\ watermark = NoWatermark /\ floor = NoWatermark
    /\ owner = Nobody /\ tombs = {} /\ issued = {}
    /\ grant = [h \in Hosts |-> 0] /\ lease = [h \in Hosts |-> "none"]
    /\ former = {} /\ old = {} /\ grants = {} /\ tables = {}

-----------------------------------------------------------------------------
\* @actor: server
Create ==
    /\ ~exists
    /\ exists' = TRUE
    /\ version' = Highest(Merge(watermark, floor).version, First(generation))
    /\ fence' = Highest(Merge(watermark, floor).fence, First(generation))
    /\ tombs' = IF generation > 0 THEN {Former} ELSE {}
    /\ UNCHANGED <<generation, watermark, floor, owner, issued, grant, lease, former, old, grants, tables>>

\* Only a namespace without members and tombstones can be deleted: nobody serves it any more.
\* @actor: server
Delete ==
    /\ exists
    /\ owner = Nobody
    /\ tombs = {}
    /\ exists' = FALSE
    /\ watermark' = [version |-> version, fence |-> fence]
    /\ version' = 0 /\ fence' = 0
    /\ UNCHANGED <<generation, floor, owner, tombs, issued, grant, lease, former, old, grants, tables>>

\* The log forgets this name, or another one, whose numbers may be lower or higher.
\* @actor: server
Forget ==
    /\ ~exists \* only Create reads the result
    /\ generation = 0 \* keeps the model small: later generations behave alike
    /\ \/ floor' = Merge(floor, watermark) /\ watermark' = NoWatermark
       \/ floor' = Merge(floor, [version |-> 1, fence |-> 0]) /\ UNCHANGED watermark
    /\ UNCHANGED <<generation, exists, version, fence, owner, tombs, issued, grant, lease, former, old, grants, tables>>

\* @actor: server
Join(h) ==
    /\ exists
    /\ owner = Nobody
    /\ h \notin issued
    /\ owner' = h
    /\ issued' = issued \cup {h}
    /\ version' = version + 1 /\ fence' = fence + 1
    /\ grants' = grants \cup Grants(h, tombs, fence + 1)
    /\ tables' = tables \cup {[version |-> version + 1, owner |-> h]}
    /\ UNCHANGED <<generation, exists, watermark, floor, tombs, grant, lease, former, old>>

\* @actor: server
Remove ==
    /\ owner # Nobody
    /\ owner' = Nobody
    /\ tombs' = tombs \cup {owner}
    /\ version' = version + 1
    /\ tables' = tables \cup {[version |-> version + 1, owner |-> Nobody]}
    /\ UNCHANGED <<generation, exists, fence, watermark, floor, issued, grant, lease, former, old, grants>>

\* The leader has waited out a full lease (module Leases). The wait for Former starts with the new
\* cluster, so every earlier lease has expired unless an old cluster renewed it.
\* @actor: environment
WaitRunsOut(t) ==
    /\ t \in tombs
    /\ IF t = Former THEN old = {} ELSE lease[t] # "running"
    /\ tombs' = tombs \ {t}
    /\ grants' = grants \cup Grants(owner, tombs', fence)
    /\ UNCHANGED <<generation, exists, version, fence, watermark, floor, owner, issued, grant, lease, former, old, tables>>

\* @actor: host h
Accept(h) ==
    /\ \E m \in grants :
           /\ m.to = h
           /\ m.fence > grant[h]
           /\ grant' = [grant EXCEPT ![h] = m.fence]
    /\ UNCHANGED <<generation, exists, version, fence, watermark, floor, owner, tombs, issued, lease, former, old,
                   grants, tables>>

-----------------------------------------------------------------------------
\* @actor: environment
LeaseStarts(h) ==
    /\ h = owner
    /\ lease[h] = "none"
    /\ lease' = [lease EXCEPT ![h] = "running"]
    /\ UNCHANGED <<generation, exists, version, fence, watermark, floor, owner, tombs, issued, grant, former, old,
                   grants, tables>>

\* @actor: environment
LeaseRunsOut(h) ==
    /\ lease[h] = "running"
    /\ lease' = [lease EXCEPT ![h] = "over"]
    /\ old' = old \ {h}
    /\ UNCHANGED <<generation, exists, version, fence, watermark, floor, owner, tombs, issued, grant, former, grants, tables>>

\* A former cluster that was not stopped renews the lease of one of its members.
\* @actor: environment
FormerRenews(h) ==
    /\ ~FormerClusterStops
    /\ h \in former \cap old
    /\ old' = old \ {h}
    /\ UNCHANGED <<generation, exists, version, fence, watermark, floor, owner, tombs, issued, grant, lease, former,
                   grants, tables>>

\* A new cluster takes over in an unused generation. The old cluster's grants may still arrive.
\* @actor: environment
Restore(g) ==
    /\ g > generation
    /\ generation' = g
    /\ exists' = FALSE /\ version' = 0 /\ fence' = 0 /\ watermark' = NoWatermark /\ floor' = NoWatermark
    /\ owner' = Nobody /\ tombs' = {}
    /\ former' = former \cup ({owner} \ {Nobody})
    /\ old' = {h \in Hosts : lease[h] = "running"}
    /\ UNCHANGED <<issued, grant, lease, grants, tables>>

Next ==
    \/ Create \/ Delete \/ Forget \/ Remove
    \/ \E h \in Hosts : Join(h) \/ Accept(h) \/ LeaseStarts(h) \/ LeaseRunsOut(h) \/ FormerRenews(h)
    \/ \E t \in Hosts \cup {Former} : WaitRunsOut(t)
    \/ \E g \in Generations : Restore(g)

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
Serves(h) == grant[h] # 0 /\ lease[h] = "running"

SingleActivation == \A g, h \in Hosts : (g # h => ~(Serves(g) /\ Serves(h)))

\* Each grant has a higher fencing token than all before it, those of former clusters included.
FenceMonotonic == [][\A m \in grants' \ grants, n \in grants : m.fence > n.fence]_vars

\* No version identifies two tables, even across deletions and restores.
GenerationExact == \A t, u \in tables : (t.version = u.version => t.owner = u.owner)

\* The leader waits only while a lease runs, and then the owner has a grant.
GrantedInTheEnd ==
    exists => /\ \A t \in tombs : ENABLED WaitRunsOut(t) \/ \E h \in Hosts : lease[h] = "running"
              /\ owner # Nobody /\ tombs = {} => \E m \in grants : m.to = owner /\ m.fence = fence

TypeOK ==
    /\ generation \in Generations
    /\ version \in Nat /\ fence \in Nat
    /\ (exists => version < First(generation + 1) /\ fence < First(generation + 1))
    /\ owner \in Hosts \cup {Nobody}
    /\ tombs \subseteq Hosts \cup {Former}
    /\ issued \subseteq Hosts /\ former \subseteq issued /\ old \subseteq issued

\* For TLC: hosts are symmetric.
Symmetry == Permutations(Hosts)
=============================================================================
