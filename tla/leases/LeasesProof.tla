---------------------------- MODULE LeasesProof ----------------------------
(* An inductive invariant that implies GoneImpliesLeaseExpired for any number of *)
(* hosts, replicas, epochs and renewals, any lease length, and unbounded time.   *)
(* `make prove` shows that every step of Leases preserves these lemmas, and TLC  *)
(* also checks them on random runs. See tla/Proofs.md.                           *)
(*                                                                           *)
(* Clocks drift, so the proof needs the real time of events. The ghost       *)
(* variables below record it without affecting the protocol.                 *)
EXTENDS Leases

VARIABLES
  \* @owner: ghost
  now,              \* instants since the beginning
  sends,            \* for each host and renewal: the instant, and the host's clock in parts
  stamps,           \* for each replica and host: the same for the epoch start or last reply, whichever is later
  begun             \* for each replica: the instant at which its epoch began

proofVars == <<vars, now, sends, stamps, begun>>

ProofInit ==
    /\ Init
    /\ now = 0
    /\ sends = [h \in Hosts |-> <<>>]
    /\ stamps = [r \in Replicas |-> [h \in Hosts |-> [clock |-> 0, when |-> 0]]]
    /\ begun = [r \in Replicas |-> 0]

\* The steps of Leases, with their ghost updates.
\* @actor: everybody
ProofNext ==
    \/ Tick /\ now' = now + 1 /\ UNCHANGED <<sends, stamps, begun>>
    \/ \E h \in Hosts :
           /\ SendRenewal(h)
           /\ sends' = [sends EXCEPT ![h] = Append(@, [clock |-> hostClock[h], when |-> now])]
           /\ UNCHANGED <<now, stamps, begun>>
    \/ \E r \in Replicas :
           /\ StartEpoch(r)
           /\ stamps' = [stamps EXCEPT ![r] = [h \in Hosts |-> [clock |-> replicaClock[r], when |-> now]]]
           /\ begun' = [begun EXCEPT ![r] = now]
           /\ UNCHANGED <<now, sends>>
    \/ \E r \in Replicas, h \in Hosts :
           /\ SendReply(r, h)
           /\ stamps' = [stamps EXCEPT ![r] = [@ EXCEPT ![h] = [clock |-> replicaClock[r], when |-> now]]]
           /\ UNCHANGED <<now, sends, begun>>
    \/ /\ \/ \E h \in Hosts : RecvReply(h) \/ Deregister(h) \/ Admit(h) \/ Cancel(h) \/ Effect(h) \/ EndTurn(h)
          \/ \E r \in Replicas : StepDown(r) \/ ProposeRound(r) \/ ConfirmRound(r) \/ EndRound(r)
          \/ \E r \in Replicas, h \in Hosts : CommitRemoval(r, h) \/ RecvDeregistration(r, h) \/ RemoveTombstone(r, h)
       /\ UNCHANGED <<now, sends, stamps, begun>>

ProofSpec == ProofInit /\ [][ProofNext]_proofVars

-----------------------------------------------------------------------------
Messages(kind) == {m \in msgs : m.kind = kind}

\* Each epoch has one leader, and only leaders have rounds.
OneLeaderForEachEpoch ==
    /\ epoch >= 0
    /\ \A r \in Replicas :
           /\ leads[r] \in 0..epoch
           /\ (round[r].state # "none" => leads[r] # 0)
    /\ \A r, q \in Replicas : ((leads[r] # 0 /\ leads[r] = leads[q]) => r = q)

\* A later leader knows every removal that an earlier one knows, the newest one knows all.
RemovalsAreKnown ==
    /\ declaredGone \subseteq out
    /\ \A r \in Replicas :
           /\ removed[r] \subseteq out
           /\ ((leads[r] # 0 /\ leads[r] = epoch) => out \subseteq removed[r])
    /\ \A r, q \in Replicas : ((leads[r] # 0 /\ leads[r] < leads[q]) => removed[r] \subseteq removed[q])

DeregistrationsAreTrue ==
    /\ \A m \in Messages("deregistration") : stopped[m.from]
    /\ \A r \in Replicas, h \in Hosts : (h \in deregistrations[r] => stopped[h])

\* Since a renewal was sent, the host's clock has advanced at least at the slowest rate.
SendsAreOld ==
    /\ now >= 0
    /\ \A h \in Hosts :
           /\ hostClock[h] >= 0
           /\ Len(sentAt[h]) >= 0
           /\ Len(sends[h]) = Len(sentAt[h])
           /\ \A n \in 1..Len(sentAt[h]) :
                  /\ sentAt[h][n] = Reading(sends[h][n].clock)
                  /\ sends[h][n].clock >= 0
                  /\ sends[h][n].when <= now
                  /\ hostClock[h] - sends[h][n].clock >= Slow * (now - sends[h][n].when)

\* Only renewals that were sent are collected and acknowledged, and a lease counts from an acknowledged one.
RepliesAreToRenewals ==
    /\ \A m \in Messages("renewal") : m.number \in 1..Len(sentAt[m.from])
    /\ \A m \in Messages("reply") : m.number \in 1..Len(sentAt[m.to])
    /\ \A r \in Replicas : \A x \in round[r].items : x[2] \in 1..Len(sentAt[x[1]])
    /\ \A h \in Hosts :
           (base[h] # None => \E m \in Messages("reply") : (m.to = h /\ base[h] = sentAt[h][m.number]))

\* Since its timestamp, the leader's clock has advanced at most at the fastest rate.
StampsAreOld ==
    \A r \in Replicas, h \in Hosts :
        /\ replicaClock[r] >= 0
        /\ (leads[r] # 0
               => /\ Later(epochBegan[r], lastReply[r][h]) = Reading(stamps[r][h].clock)
                  /\ stamps[r][h].clock \in 0..replicaClock[r]
                  /\ begun[r] <= stamps[r][h].when
                  /\ stamps[r][h].when <= now
                  /\ replicaClock[r] - stamps[r][h].clock <= Fast * (now - stamps[r][h].when))

\* Every renewal that a leader may still acknowledge was sent before the next epoch started.
ConfirmedBeforeTheNextLeader ==
    \A q, r \in Replicas :
        ((round[q].state = "confirmed" /\ leads[r] > leads[q])
            => \A x \in round[q].items : sends[x[1]][x[2]].when <= begun[r])

\* A leader that knows of the removal, or leads the newest epoch, has a timestamp after every
\* acknowledged renewal.
AnsweredBeforeTheStamp ==
    \A r \in Replicas : \A m \in Messages("reply") :
        ((leads[r] # 0 /\ (m.to \in removed[r] \/ leads[r] = epoch))
            => sends[m.to][m.number].when <= stamps[r][m.to].when)

\* A turn was admitted early enough in the lease, and a later lease only leaves it more time.
AdmittedInTime ==
    \A h \in Hosts :
        (turn[h].state = "running" => (base[h] # None /\ turn[h].since - base[h] < Lease - Drain - Margin))

\* Once a host is gone, every renewal that was or may still be acknowledged is older than a lease.
GoneForGood ==
    \A h \in declaredGone :
        \/ stopped[h]
        \/ /\ \A m \in Messages("reply") : (m.to = h => HostNow(h) - sentAt[h][m.number] >= Lease)
           /\ \A q \in Replicas :
                  ((round[q].state = "confirmed" /\ h \notin removed[q])
                      => \A x \in round[q].items : (x[1] = h => HostNow(h) - sentAt[h][x[2]] >= Lease))
=============================================================================
