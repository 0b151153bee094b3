---------------------------- MODULE LongerLeases ----------------------------
(* An operator lengthens the lease while hosts serve. Every wait must cover  *)
(* the longest lease that a host may hold: the wait of the leader, of a      *)
(* deposed leader, and of a successor, which is a cluster that was restored  *)
(* from an older backup or takes over the state store.                       *)
(*                                                                           *)
(* A leader waits for the lease in its copy of the log. That is enough,      *)
(* because only members are told of a lease: whoever has applied a host's    *)
(* removal has applied every lease that the host can know.                   *)
(*                                                                           *)
(* A successor waits for the lease in the store's ownership record, so a     *)
(* host uses a lease only after the record has it. The store compares only   *)
(* owner tokens, so each lease has its own token (`revision`). Otherwise a   *)
(* write based on an earlier read could replace the longer lease.            *)
(*                                                                           *)
(* A host without a durable store neither writes nor reads that record. So   *)
(* the lease grows only in a namespace with such a store, and that namespace *)
(* admits no host without one, even after take-store or a restore.           *)
(*                                                                           *)
(* Time passes in whole ticks at one rate, and a reply includes its quorum   *)
(* check; see Leases for both. As in NamespaceLives, the cluster has stopped *)
(* before its successor starts to wait. Its hosts may still be running.      *)
(* The backup has the namespace, and its store has been neither replaced nor *)
(* rolled back since. Otherwise the operator must wait for the lease.        *)
(*                                                                           *)
(* In the code: core/state/store_owners.py, host/stores/ownership.py.        *)
EXTENDS Naturals, FiniteSets, TLC

CONSTANTS
  Hosts, Replicas,
  Served,           \* the hosts that get replies and can be removed; the others only write the record
  MaxEpoch,
  MaxLease          \* ticks; the first lease is 1

ASSUME Assert(Served \subseteq Hosts,
              "Served: add the host to Hosts too.")
ASSUME Assert(Replicas = 1..Cardinality(Replicas),
              "Replicas: they lead in order. Number them from 1, without gaps.")
ASSUME Assert(Cardinality(Replicas) <= MaxEpoch,
              "Replicas: a replica acts only as the leader of an epoch. Raise MaxEpoch.")

VARIABLES
  \* @owner: replica
  view,             \* the lease and the members that it has applied
  silence,          \* ticks since it began to lead or last replied to each host
  \* @owner: host
  found,            \* the ownership record as the host last read it
  uses,             \* the lease that it applies to replies; 0 before it has joined
  left,             \* ticks until its lease expires
  \* @owner: server
  successor,        \* its phase, the record that it read, and the ticks that it has yet to wait
  \* @owner: network
  log,              \* the committed lease and members
  epoch,            \* the one whose commands commit, or 0 once the cluster has stopped
  welcomes,         \* they may arrive late, repeatedly and in any order
  replyAge,         \* ticks since the newest reply to each host was sent
  ownership,        \* the store's record
  store             \* the namespace's durable store: "none", "claimed", or "any" after take-store

vars == <<view, silence, found, uses, left, successor, log, epoch, welcomes, replyAge, ownership, store>>

\* Replicas lead in the order of their numbers, and then the first one leads again.
LeaderOf(e) == ((e - 1) % Cardinality(Replicas)) + 1
Leads(r) == epoch # 0 /\ r = LeaderOf(epoch)

Higher(a, b) == IF a > b THEN a ELSE b
Older(ticks) == IF ticks < MaxLease THEN ticks + 1 ELSE ticks
Minus(a, b) == IF a > b THEN a - b ELSE 0

Ours(revision, lease) == [owner |-> "cluster", revision |-> revision, lease |-> lease]
\* The store's compare-and-set.
IsUnchanged(read) == ownership.owner = read.owner /\ ownership.revision = read.revision

Init ==
    /\ log = [lease |-> 1, members |-> Hosts]
    /\ store \in {"none", "claimed"}
    /\ epoch = 1
    /\ view = [r \in Replicas |-> log]
    /\ silence = [r \in Replicas |-> [h \in Served |-> 0]]
    \* The record may still cover a predecessor's longer leases, although they have expired.
    /\ ownership \in {Ours(1, 1), Ours(1, MaxLease)}
    /\ found = [h \in Hosts |-> ownership]
    /\ uses = [h \in Hosts |-> 0]
    /\ left = [h \in Hosts |-> 0]
    /\ successor = [phase |-> "absent", read |-> ownership, wait |-> 0]
    /\ welcomes = {}
    /\ replyAge = [h \in Hosts |-> MaxLease]

\* @actor: environment
Tick ==
    /\ silence' = [r \in Replicas |-> [h \in Served |-> Older(silence[r][h])]]
    /\ replyAge' = [h \in Hosts |-> Older(replyAge[h])]
    /\ left' = [h \in Hosts |-> Minus(left[h], 1)]
    /\ successor' = [successor EXCEPT !.wait = Minus(@, 1)]
    /\ UNCHANGED <<view, found, uses, log, epoch, welcomes, ownership, store>>

-----------------------------------------------------------------------------
\* The predecessor keeps its view, and may not notice.
\* @actor: replica r
StartEpoch(r) ==
    /\ epoch \in 1..(MaxEpoch - 1) /\ r = LeaderOf(epoch + 1)
    /\ epoch' = epoch + 1
    /\ view' = [view EXCEPT ![r] = log]
    /\ silence' = [silence EXCEPT ![r] = [h \in Served |-> 0]]
    /\ UNCHANGED <<found, uses, left, successor, log, welcomes, replyAge, ownership, store>>

\* @actor: replica r
Lengthen(r) ==
    /\ Leads(r) /\ store = "claimed"
    /\ \E lease \in (log.lease + 1)..MaxLease : log' = [log EXCEPT !.lease = lease]
    /\ view' = [view EXCEPT ![r] = log']
    /\ UNCHANGED <<silence, found, uses, left, successor, epoch, welcomes, replyAge, ownership, store>>

\* The namespace forgets which store it has, but not that it needs a durable one.
\* @actor: replica r
TakeStore(r) ==
    /\ Leads(r) /\ store = "claimed"
    /\ store' = "any"
    /\ UNCHANGED <<view, silence, found, uses, left, successor, log, epoch, welcomes, replyAge, ownership>>

\* @actor: replica r
Remove(r, h) ==
    /\ Leads(r) /\ h \in log.members \cap Served
    /\ log' = [log EXCEPT !.members = @ \ {h}]
    /\ view' = [view EXCEPT ![r] = [@ EXCEPT !.members = log'.members]]
    /\ UNCHANGED <<silence, found, uses, left, successor, epoch, welcomes, replyAge, ownership, store>>

\* A welcome needs no quorum check, so a deposed leader sends them too.
\* @actor: replica r
SendWelcome(r, h) ==
    /\ h \in view[r].members
    /\ welcomes' = welcomes \cup {[to |-> h, lease |-> view[r].lease]}
    /\ UNCHANGED <<view, silence, found, uses, left, successor, log, epoch, replyAge, ownership, store>>

\* @actor: replica r
SendReply(r, h) ==
    /\ Leads(r) /\ h \in view[r].members \cap Served
    /\ replyAge' = [replyAge EXCEPT ![h] = 0]
    /\ silence' = [silence EXCEPT ![r] = [@ EXCEPT ![h] = 0]]
    /\ UNCHANGED <<view, found, uses, left, successor, log, epoch, welcomes, ownership, store>>

-----------------------------------------------------------------------------
\* @actor: host h
Read(h) ==
    /\ found' = [found EXCEPT ![h] = ownership]
    /\ UNCHANGED <<view, silence, uses, left, successor, log, epoch, welcomes, replyAge, ownership, store>>

Offered(h) == {m.lease : m \in {x \in welcomes : x.to = h}}

\* The host uses the lease, provided that its compare-and-set of the record succeeds.
Adopt(h, lease, record) ==
    /\ found[h].owner = "cluster"
    /\ IsUnchanged(found[h])
    /\ ownership' = record
    /\ uses' = [uses EXCEPT ![h] = lease]
    /\ UNCHANGED <<view, silence, found, left, successor, log, epoch, welcomes, replyAge, store>>

\* A joining host writes the record of its welcome. This drops a predecessor's lease.
\* @actor: host h
Join(h) ==
    /\ uses[h] = 0
    /\ \E lease \in Offered(h) : found[h].revision <= lease /\ Adopt(h, lease, Ours(lease, lease))

\* Any host may raise the record to cover a welcome.
\* @actor: host h
RecordLease(h) ==
    \E lease \in Offered(h) :
        /\ lease > uses[h]
        /\ Adopt(h, lease, Ours(Higher(found[h].revision, lease), Higher(found[h].lease, lease)))

\* A host without a durable store uses whatever lease it is offered.
\* @actor: host h
UseWithoutStore(h) ==
    /\ store = "none"
    /\ \E lease \in Offered(h) : lease > uses[h] /\ uses' = [uses EXCEPT ![h] = lease]
    /\ UNCHANGED <<view, silence, found, left, successor, log, epoch, welcomes, replyAge, ownership, store>>

\* The reply may be older than the welcome.
\* @actor: host h
RecvReply(h) ==
    /\ left' = [left EXCEPT ![h] = Higher(@, Minus(uses[h], replyAge[h]))]
    /\ UNCHANGED <<view, silence, found, uses, successor, log, epoch, welcomes, replyAge, ownership, store>>

-----------------------------------------------------------------------------
\* A host of the successor reads the record for its hello.
\* @actor: server
SuccessorReads ==
    /\ successor.phase = "absent"
    /\ successor' = [successor EXCEPT !.phase = "read", !.read = ownership]
    /\ UNCHANGED <<view, silence, found, uses, left, log, epoch, welcomes, replyAge, ownership, store>>

\* The successor's own lease is the shortest, as after restoring the oldest backup.
\* @actor: environment
SuccessorClaims ==
    /\ successor.phase = "read"
    /\ epoch' = 0
    /\ successor' = [successor EXCEPT !.phase = "claimed", !.wait = successor.read.lease]
    /\ UNCHANGED <<view, silence, found, uses, left, log, welcomes, replyAge, ownership, store>>

\* If the record has changed, the operator must repeat the takeover.
\* @actor: server
SuccessorWrites ==
    /\ successor.phase = "claimed"
    /\ IF IsUnchanged(successor.read)
           THEN /\ ownership' = [owner |-> "successor", revision |-> 1, lease |-> successor.read.lease]
                /\ successor' = [successor EXCEPT !.phase = "owns"]
           ELSE /\ successor' = [successor EXCEPT !.phase = "absent"]
                /\ UNCHANGED ownership
    /\ UNCHANGED <<view, silence, found, uses, left, log, epoch, welcomes, replyAge, store>>

\* The successor's first host has no store, so it waits only for the lease in its backup.
\* @actor: environment
SuccessorSkipsStore ==
    /\ successor.phase = "absent" /\ store = "none"
    /\ epoch' = 0
    /\ successor' = [successor EXCEPT !.phase = "owns", !.wait = 1]
    /\ UNCHANGED <<view, silence, found, uses, left, log, welcomes, replyAge, ownership, store>>

Next ==
    \/ Tick \/ SuccessorReads \/ SuccessorClaims \/ SuccessorWrites \/ SuccessorSkipsStore
    \/ \E h \in Hosts : Read(h) \/ Join(h) \/ RecordLease(h) \/ UseWithoutStore(h) \/ RecvReply(h)
    \/ \E r \in Replicas : StartEpoch(r) \/ Lengthen(r) \/ TakeStore(r)
    \/ \E r \in Replicas, h \in Hosts : Remove(r, h) \/ SendWelcome(r, h) \/ SendReply(r, h)

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
Gone(h) ==
    \/ \E r \in Replicas : h \notin view[r].members /\ silence[r][h] >= view[r].lease
    \/ successor.phase = "owns" /\ successor.wait = 0

\* As in Leases, but for changing leases, and across clusters.
GoneImpliesLeaseExpired == \A h \in Served : Gone(h) => left[h] = 0

\* The record covers every lease in use, even after a takeover, so that a second takeover is safe too.
StoreCoversLeases == \A h \in Hosts : uses[h] <= ownership.lease

TypeOK ==
    /\ log.lease \in 1..MaxLease /\ log.members \subseteq Hosts
    /\ store \in {"none", "claimed", "any"}
    /\ epoch \in 0..MaxEpoch
    /\ \A h \in Hosts : uses[h] \in 0..log.lease /\ left[h] \in 0..uses[h]
=============================================================================
