------------------------ MODULE LIVEExclusiveHandoff ------------------------
(* Liveness: after a bounded number of crashes, losses, lease expiries,      *)
(* leader changes and spurious removals, every slot is served again. All     *)
(* bounds are guards; there is no view or constraint.                        *)
EXTENDS MCExclusiveHandoff

\* With Lapses a lease may run out at MaxFence, and TLC would report that bound as a slot that is never served again.
\* The same happens with several slots, if only some are at MaxFence: this model is for one slot.
ASSUME ~Lapses

VARIABLE
  \* @owner: environment
  losses            \* messages lost so far

liveVars == <<vars, losses>>

Dead(i) == process[i] \in {"stopped", "crashed"}

\* Removals of dead hosts are not counted against the bound on versions: failure detection may always
\* act on them.
LiveRemove(i) == (version < MaxVersion \/ Dead(i)) /\ Remove(i) /\ SlotsOwned
LiveLose == losses < MaxLosses /\ losses' = losses + 1 /\ Lose

LiveInit == MCInit /\ losses = 0

Others ==
    \/ \E i \in Incarnations :
           \/ MCUpsert(i) \/ LiveRemove(i) \/ RemoveTombstone(i)
           \/ Start(i) \/ Install(i) \/ LearnGone(i) \/ MCLeave(i) \/ MCHearEpoch(i)
           \/ RepeatReports(i) \/ Deregister(i)
           \/ MCLeaseRunsOut(i) \/ MCLeaseStarts(i) \/ WaitRunsOut(i) \/ MCCrash(i)
    \/ \E s \in Slots : ProposeConfirm(s) \/ ApplyConfirm(s) \/ MCRaiseFence(s)
    \/ \E i \in Incarnations, s \in Slots : Release(i, s) \/ Accept(i, s)
    \/ MCRebalance \/ RepeatTable \/ RepeatGrants \/ (epoch < MaxEpoch /\ StartEpoch)

LiveNext == (Others /\ UNCHANGED losses) \/ LiveLose

(* Fairness assumptions:                                                     *)
(* - Running hosts install tables, release within the drain time, accept     *)
(*   grants, report with every renewal, and leave when told to.              *)
(* - The leader takes its enabled steps, and its epoch lasts long enough for *)
(*   proposals to commit (RaftMembership).                                   *)
(* - A running member's renewals get replies.                                *)
(* - The failure detector removes dead hosts.                                *)
(* - A removed incarnation gets no more replies, so its lease expires and    *)
(*   the leader's wait ends (Leases). This needs strong fairness, because    *)
(*   LeaseStarts is more permissive.                                         *)
Fairness ==
    /\ \A i \in Incarnations :
           /\ WF_liveVars(Start(i) /\ UNCHANGED losses)
           /\ WF_liveVars(Install(i) /\ UNCHANGED losses)
           /\ WF_liveVars(LearnGone(i) /\ UNCHANGED losses)
           /\ WF_liveVars(RepeatReports(i) /\ UNCHANGED losses)
           /\ WF_liveVars(Deregister(i) /\ UNCHANGED losses)
           /\ WF_liveVars(Dead(i) /\ Remove(i) /\ UNCHANGED losses)
           /\ WF_liveVars(RemoveTombstone(i) /\ UNCHANGED losses)
           /\ WF_liveVars(i \in members /\ LeaseStarts(i) /\ UNCHANGED losses)
           /\ WF_liveVars(i \in tombs /\ LeaseRunsOut(i) /\ UNCHANGED losses)
           /\ SF_liveVars(WaitRunsOut(i) /\ UNCHANGED losses)
    /\ \A s \in Slots :
           /\ WF_liveVars(ProposeConfirm(s) /\ UNCHANGED losses)
           /\ WF_liveVars(ApplyConfirm(s) /\ UNCHANGED losses)
           /\ WF_liveVars(MCRaiseFence(s) /\ UNCHANGED losses)
    /\ \A i \in Incarnations, s \in Slots :
           /\ WF_liveVars(Release(i, s) /\ UNCHANGED losses)
           /\ WF_liveVars(Accept(i, s) /\ UNCHANGED losses)
    /\ WF_liveVars(RepeatTable /\ UNCHANGED losses)
    /\ WF_liveVars(RepeatGrants /\ UNCHANGED losses)

LiveSpec == LiveInit /\ [][LiveNext]_liveVars /\ Fairness

Served(s) == \E i \in Incarnations : (Holds(i, s) /\ process[i] = "running" /\ grant[i][s].since = table[i].since[s])

\* Every slot is served infinitely often, except while it has no owner.
EventuallyServed == \A s \in Slots : []<>(Served(s) \/ owner[s] = Nobody)
=============================================================================
