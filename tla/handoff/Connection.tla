----------------------------- MODULE Connection -----------------------------
(* Which replica a host talks to.  It has one at a time.  A replica may be   *)
(* dead, cut off from its leader, or so busy that it answers late.  The host *)
(* leaves a replica that does not answer, and goes to the next one.  After   *)
(* each silent replica in a row it waits twice as long: otherwise a host     *)
(* would never hear replicas that are all busy.                              *)
(*                                                                           *)
(* These are the rules C1 and C2 of spec/README.md, for a member.  Left out: *)
(* pauses between streams, hosts that join, farewells.                       *)
EXTENDS Naturals

CONSTANTS
  Replicas,             \* how many; their numbers begin with 0
  Delays,               \* how long an answer may take; 0 is at once
  TimeoutDoublingsMax,
  MaxChanges            \* for TLC: how often something happens to replicas or to the host

VARIABLES
  \* @owner: host
  address,              \* the replica that the host talks to
  unanswered,           \* for how long the host has waited for an answer
  silentReplicas,       \* how many silent replicas it has left in a row, as far as that matters
  \* @owner: network
  delay,                \* by replica: how long an answer takes now
  \* @owner: environment
  changes,
  \* @owner: ghost
  heard                 \* flips with each answer: an answer that comes at once may change nothing else

vars == <<address, unanswered, silentReplicas, delay, changes, heard>>

ReplyTimeout == 2 ^ silentReplicas

Init ==
    /\ address \in 0..(Replicas - 1)
    /\ unanswered = 0 /\ silentReplicas = 0 /\ changes = 0 /\ heard = FALSE
    /\ delay \in [0..(Replicas - 1) -> Delays]

\* @actor: host
RecvReply ==
    /\ unanswered >= delay[address]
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
    /\ unanswered >= ReplyTimeout
    /\ address' = (address + 1) % Replicas
    /\ unanswered' = 0
    /\ silentReplicas' = IF silentReplicas < TimeoutDoublingsMax THEN silentReplicas + 1 ELSE silentReplicas
    /\ UNCHANGED <<delay, changes, heard>>

\* The host stands still for longer than its patience.  The answer may wait to be read, so the host waits anew.
\* @actor: environment
Stall ==
    /\ changes < MaxChanges /\ changes' = changes + 1
    /\ unanswered' = 0
    /\ UNCHANGED <<address, silentReplicas, delay, heard>>

\* For the next answer: one that the host waits for already comes when it comes.
\* @actor: environment
ReplicaChanges(r) ==
    /\ changes < MaxChanges /\ changes' = changes + 1
    /\ (r = address => unanswered = 0)
    /\ \E d \in Delays : delay' = [delay EXCEPT ![r] = d]
    /\ UNCHANGED <<address, unanswered, silentReplicas, heard>>

Next == RecvReply \/ Wait \/ LeaveSilentReplica \/ Stall \/ \E r \in 0..(Replicas - 1) : ReplicaChanges(r)

Spec == Init /\ [][Next]_vars /\ WF_vars(RecvReply) /\ WF_vars(Wait) /\ WF_vars(LeaveSilentReplica)

-----------------------------------------------------------------------------
\* A host never leaves a replica that answers at once.
StaysWhereAnswered == [][address' # address => delay[address] > 0]_vars

\* A host waits for no answer longer than the longest patience.
LeavesInTime == unanswered <= 2 ^ TimeoutDoublingsMax

\* While some replica answers before the longest patience is over, the host hears answers again and again.
ReceivesReplies ==
    <>[](\E r \in 0..(Replicas - 1) : delay[r] < 2 ^ TimeoutDoublingsMax) => []<><<RecvReply>>_heard
=============================================================================
