----------------------------- MODULE Connection -----------------------------
(* Which replica a host talks to.  It has one stream at a time.  A replica   *)
(* may be dead, cut off from the quorum, or so busy that it responds late.   *)
(* When a reply is late, the host keeps its stream, probes all other         *)
(* replicas concurrently, and moves to the first that responds.  Each move   *)
(* without a reply doubles the timeout: a probe is cheaper than a renewal,   *)
(* so the host could otherwise move between busy replicas forever.           *)
(*                                                                           *)
(* These are the rules C1 and C2 of spec/README.md, for a member.  Not modelled: *)
(* pauses between streams, joins, deregistration, and giving up a stream     *)
(* when no probe succeeds.                                                   *)
EXTENDS Naturals

CONSTANTS
  Replicas,             \* number of replicas, which are numbered from 0
  Delays,               \* how long a reply may take; 0 is immediately
  TimeoutDoublingsMax,
  MaxChanges            \* bound on replica changes and host stalls

VARIABLES
  \* @owner: host
  address,              \* the replica that the host talks to
  unanswered,           \* for how long the host has waited for a reply, up to its timeout
  silentReplicas,       \* consecutive silent replicas that it has left, capped
  \* @owner: network
  delay,                \* by replica: how long a reply takes now
  \* @owner: environment
  changes,
  \* @owner: ghost
  heard                 \* flips with each reply: an immediate reply may change nothing else

vars == <<address, unanswered, silentReplicas, delay, changes, heard>>

ReplyTimeout == 2 ^ silentReplicas

\* Any other replica answers neither renewals nor probes.
HasQuorum(r) == delay[r] < 2 ^ TimeoutDoublingsMax

Probed == IF unanswered >= ReplyTimeout THEN (0..(Replicas - 1)) \ {address} ELSE {}

Init ==
    /\ address \in 0..(Replicas - 1)
    /\ unanswered = 0 /\ silentReplicas = 0 /\ changes = 0 /\ heard = FALSE
    /\ delay \in [0..(Replicas - 1) -> Delays]

\* After the timeout, the reply races with the probes.
\* @actor: host
RecvReply ==
    /\ HasQuorum(address)
    /\ unanswered >= delay[address] \/ unanswered >= ReplyTimeout
    /\ unanswered' = 0 /\ silentReplicas' = 0
    /\ heard' = ~heard
    /\ UNCHANGED <<address, delay, changes>>

\* @actor: host
Wait ==
    /\ unanswered < delay[address]
    /\ unanswered < ReplyTimeout
    /\ unanswered' = unanswered + 1
    /\ UNCHANGED <<address, silentReplicas, delay, changes, heard>>

\* @actor: host
LeaveSilentReplica ==
    /\ address' \in {r \in Probed : HasQuorum(r)}
    /\ unanswered' = 0
    /\ silentReplicas' = IF silentReplicas < TimeoutDoublingsMax THEN silentReplicas + 1 ELSE silentReplicas
    /\ UNCHANGED <<delay, changes, heard>>

\* The host stalls for longer than its timeout.  The reply may wait to be read, so the timeout restarts.
\* @actor: environment
Stall ==
    /\ changes < MaxChanges /\ changes' = changes + 1
    /\ unanswered' = 0
    /\ UNCHANGED <<address, silentReplicas, delay, heard>>

\* A new delay applies to the next reply, not to one that is already outstanding.
\* @actor: environment
ReplicaChanges(r) ==
    /\ changes < MaxChanges /\ changes' = changes + 1
    /\ (r = address => unanswered = 0)
    /\ \E d \in Delays : delay' = [delay EXCEPT ![r] = d]
    /\ UNCHANGED <<address, unanswered, silentReplicas, heard>>

Next == RecvReply \/ Wait \/ LeaveSilentReplica \/ Stall \/ \E r \in 0..(Replicas - 1) : ReplicaChanges(r)

Spec == Init /\ [][Next]_vars /\ WF_vars(RecvReply) /\ WF_vars(Wait) /\ WF_vars(LeaveSilentReplica)

-----------------------------------------------------------------------------
\* A host never leaves a replica that responds immediately, and never moves to one that cannot respond.
StaysWhereAnswered == [][address' # address => delay[address] > 0 /\ HasQuorum(address')]_vars

\* A host starts to probe within the longest timeout.
LeavesInTime == unanswered <= 2 ^ TimeoutDoublingsMax

\* While some replica has a quorum, the host receives replies infinitely often.
ReceivesReplies == <>[](\E r \in 0..(Replicas - 1) : HasQuorum(r)) => []<><<RecvReply>>_heard
=============================================================================
