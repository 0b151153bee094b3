------------------------- MODULE MCExclusiveHandoff -------------------------
(* Bounds for exhaustive checking. MCNext adds guards to the unbounded       *)
(* actions of Next, and the view omits state that no longer matters.         *)
EXTENDS ExclusiveProof, TLC

CONSTANTS MaxVersion,   \* batches stop here; the first grant is of version 1
          MaxEpoch,
          MaxFence,     \* bounds the regrants after lease expiries
          MaxCrashes,
          MaxLosses,
          HearEpochs,  \* whether hosts can learn of a new epoch without a grant
          Leaves,       \* whether processes leave voluntarily
          Lapses,       \* whether to include lease expiries and restarts that can only revoke grants
          Cordons       \* whether a slot may be without an owner although there are members

\* With one slot, and where an epoch is heard only by its grants, a higher token never comes from a
\* lower epoch: no grant is ever rejected for its epoch.
EpochsMatter == HearEpochs \/ Cardinality(Slots) > 1

\* The configs of LIVEExclusiveHandoff set this. They bound faults differently.
Liveness == FALSE

\* Reject bounds that the model cannot use, so that no run seems to cover more than it does.
ASSUME Assert(Cardinality(Incarnations \ FirstMembers) < MaxVersion,
              "Incarnations: each join needs a version. Raise MaxVersion, or add the incarnation to FirstMembers.")
ASSUME Assert(MaxEpoch = 1 \/ EpochsMatter \/ Liveness,
              "MaxEpoch: hosts ignore epochs here, and leaders already change without bound. Set HearEpochs = TRUE.")
ASSUME Assert(MaxLosses <= 1 \/ Liveness,
              "MaxLosses: 1 already allows any number of losses. Only LIVEExclusiveHandoff counts them.")
ASSUME Assert(MaxCrashes <= Cardinality(Incarnations),
              "MaxCrashes: an incarnation crashes at most once. Add Incarnations.")

SlotsOwned == Cordons \/ members' = {} \/ \A s \in Slots : owner'[s] # Nobody
MCUpsert(i) == version < MaxVersion /\ Upsert(i) /\ SlotsOwned
MCRemove(i) == version < MaxVersion /\ Remove(i) /\ SlotsOwned
MCRebalance == version < MaxVersion /\ Rebalance
\* Where epochs do not matter to hosts (see EpochsMatter below), the view leaves them out, and leaders
\* may change without bound.
MCStartEpoch == (epoch < MaxEpoch \/ (~EpochsMatter /\ waited # {})) /\ StartEpoch
MCRaiseFence(s) == fence[s] < MaxFence /\ RaiseFence(s)
MCHearEpoch(i) == HearEpochs /\ RecvEpoch(i)
MCLeave(i) == Leaves /\ Leave(i)
\* Skip lease changes that cannot affect safety. An expiry while nothing is held only delays the
\* next grant. An expiry without a regrant, or a restart for a removed incarnation, only revokes
\* grants.
MCLeaseRunsOut(i) ==
    /\ \/ i \in tombs
       \/ \E s \in Slots : (grant[i][s].live /\ (Lapses \/ fence[s] < MaxFence))
    /\ LeaseRunsOut(i)
MCLeaseStarts(i) == (Lapses \/ i \in members) /\ LeaseStarts(i)
MCCrash(i) ==
    /\ Cardinality({j \in Incarnations : process[j] = "crashed"}) < MaxCrashes
    /\ Crash(i)
\* Lost messages are not counted here: with MaxLosses > 0 any number of them may be lost.
MCLose == MaxLosses > 0 /\ Lose

\* By symmetry, it does not matter which initial member owns the slots.
MCInit == Init /\ \E s \in Slots : owner[s] = 1

MCNext ==
    \/ \E i \in Incarnations :
           \/ MCUpsert(i) \/ MCRemove(i) \/ RemoveTombstone(i)
           \/ Start(i) \/ Install(i) \/ LearnGone(i) \/ MCLeave(i) \/ MCHearEpoch(i)
           \/ RepeatReports(i) \/ Deregister(i)
           \/ MCLeaseRunsOut(i) \/ MCLeaseStarts(i) \/ WaitRunsOut(i) \/ MCCrash(i)
    \/ \E s \in Slots :
           \/ ProposeConfirm(s) \/ ApplyConfirm(s) \/ MCRaiseFence(s)
    \/ \E i \in Incarnations, s \in Slots :
           \/ Release(i, s) \/ Accept(i, s)
    \/ MCRebalance \/ RepeatTable \/ RepeatGrants \/ MCStartEpoch \/ MCLose

MCSpec == MCInit /\ [][MCNext]_vars

\* Each first member is a host of its own. Any other incarnation restarts host 1 if it is odd, and else host 2.
MCHostOf == [i \in Incarnations |-> IF i \in FirstMembers THEN i ELSE 2 - (i % 2)]

-----------------------------------------------------------------------------
\* The incarnation can never hold a grant again: its process or its last possible lease has ended.
Spent(i) == \/ process[i] \in {"stopped", "crashed"}
            \/ (i \in over /\ i \notin members)

-----------------------------------------------------------------------------
(* The view omits state that no longer matters:                              *)
(* - tables that no host can still install;                                  *)
(* - grants that can never be accepted (spent recipient, newer table, used   *)
(*   token or old epoch);                                                    *)
(* - releases below the slot's since or from a host that is not pending,     *)
(*   because a host becomes pending only when since increases;               *)
(* - requests with a stale since or token, because both only increase;       *)
(* - deregistrations whose tombstone was removed;                            *)
(* - epoch announcements that no host can still act on;                      *)
(* - ended grants older than the table, except for the highest token used;   *)
(* - the owners in installed tables (since identifies the grant), and all    *)
(*   state of spent incarnations;                                            *)
(* - epochs, unless EpochsMatter.                                            *)
Useful(m) ==
    CASE m.kind = "table" ->
             \E i \in Incarnations :
                 /\ ~Spent(i)
                 /\ \/ (process[i] = "unborn" /\ i \in m.members)
                    \/ (process[i] = "running" /\ m.version > table[i].version)
      [] m.kind = "grant" ->
             /\ process[m.to] \in {"unborn", "running"}
             /\ ~Spent(m.to)
             /\ table[m.to].since[m.slot] <= m.since
             /\ grant[m.to][m.slot].fence < m.fence
             /\ (EpochsMatter => heard[m.to] <= m.epoch)
      [] m.kind = "released" -> (m.upto >= since[m.slot] /\ m.from \in pending[m.slot])
      [] m.kind = "request" -> (m.move = since[m.slot] /\ m.last = fence[m.slot])
      [] m.kind = "deregistration" -> m.from \in tombs \cup members
      [] m.kind = "epoch" -> (HearEpochs /\ \E i \in Incarnations : (~Spent(i) /\ heard[i] < m.epoch))
      [] OTHER -> TRUE

MessageView(m) == IF m.kind = "grant" /\ ~EpochsMatter THEN [m EXCEPT !.epoch = 0] ELSE m

GrantView(i) ==
    [s \in Slots |-> IF grant[i][s].live \/ grant[i][s].since = table[i].since[s] THEN grant[i][s] ELSE NoGrant]

UsedFence(s) == CHOOSE f \in 0..fence[s] :
                    /\ \E i \in Incarnations : f = grant[i][s].fence
                    /\ \A i \in Incarnations : f >= grant[i][s].fence

View == <<version, members, issued, tombs, owner, since, pending, fence,
          {c \in proposed : (c.since = since[c.slot] /\ pending[c.slot] # {})},
          IF EpochsMatter THEN epoch ELSE 0, waited,
          [i \in Incarnations |->
              IF Spent(i) THEN <<>>
              ELSE <<process[i], table[i].version, table[i].since, GrantView(i), lease[i],
                     IF EpochsMatter THEN heard[i] ELSE 0>>],
          [s \in Slots |-> UsedFence(s)],
          over \cap tombs, {MessageView(m) : m \in {x \in msgs : Useful(x)}}>>

-----------------------------------------------------------------------------
(* The refinement mapping to Placement, per slot. It rebuilds the history    *)
(* from messages, so it requires a model without loss. Steps that assign and *)
(* grant an unowned slot are excluded, because Placement needs two steps for *)
(* that.                                                                     *)
GrantedMoves(s) == {m.since : m \in {x \in Messages("grant") : x.slot = s}}
History(s) ==
    [v \in 1..version |->
        IF v = 1 THEN [members |-> FirstMembers, move |-> 1,
                       owner |-> (CHOOSE m \in Messages("grant") : m.slot = s /\ m.since = 1).to]
        ELSE LET t == CHOOSE m \in Messages("table") : m.version = v
             IN [members |-> t.members, move |-> t.since[s], owner |-> t.owner[s]]]

Leased == {i \in Incarnations : i \notin over /\ process[i] \notin {"stopped", "crashed"}}
Page(s) == INSTANCE Placement WITH
    Hosts <- Incarnations, MaxTables <- MaxVersion,
    tables <- History(s),
    \* All owners since the last grant; the server forgets them one by one.
    pending <- {History(s)[v].owner : v \in {x \in 1..(since[s] - 1) : \A n \in GrantedMoves(s) : x >= n}} \ {Nobody},
    granted <- GrantedMoves(s),
    installed <- [i \in Incarnations |-> IF i \in Leased THEN table[i].version ELSE 0],
    serves <- [i \in Incarnations |-> IF Holds(i, s) THEN grant[i][s].since ELSE 0],
    lease <- Leased

RefinesPlacement ==
    /\ \A s \in Slots : Page(s)!Init
    /\ [][\A s \in Slots : \/ owner[s] = Nobody /\ owner'[s] # Nobody
                          \/ Page(s)!Next
                          \/ UNCHANGED Page(s)!vars]_vars

-----------------------------------------------------------------------------
(* Reachability checks. TLC must violate each of these invariants. *)

Zombie(i) == i \in issued \ members /\ process[i] = "running"

\* A slot is served after its previous owner's lease expired without a deregistration.
NeverServedAfterLeaseRanOut ==
    ~\E i, j \in Incarnations, s \in Slots :
        /\ Holds(i, s)
        /\ grant[j][s].live /\ ~lease[j] /\ grant[j][s].fence < grant[i][s].fence
\* One leader moves a slot and the next one grants it.
MovesUnderFirstLeader == version' # version => epoch = 1
NeverHandedOverAcrossLeaders ==
    ~\E i \in Incarnations, s \in Slots :
        /\ Holds(i, s) /\ heard[i] = 2
        /\ \E j \in Incarnations \ {i} : (grant[j][s].fence # 0 /\ grant[j][s].fence < grant[i][s].fence)
        /\ \A m \in Messages("grant") : ((m.to = i /\ m.since = grant[i][s].since) => m.epoch = 2)
\* A host that served under version 1 skips to version 3 and reports a release.
NeverReleasedAfterSkipping ==
    ~\E i \in Incarnations, s \in Slots :
        /\ i \in pending[s] /\ since[s] = 3 /\ Cardinality(pending[s]) = 2
        /\ grant[i][s].fence = 1
        /\ Released(i, s, 3) \in msgs /\ Released(i, s, 2) \notin msgs
\* A grant is in flight to a removed incarnation that still has its old table and a valid lease.
NeverLateGrantForRemoved ==
    ~\E i \in Incarnations, s \in Slots : (Zombie(i) /\ ENABLED Accept(i, s))
\* Two previous owners are pending at the same time.
NeverTwoPending == \A s \in Slots : Cardinality(pending[s]) < 2
\* A restarted host serves while its previous incarnation is still running, unaware.
NeverServedWithZombie ==
    ~\E i, j \in Incarnations, s \in Slots :
        (i # j /\ HostOf[i] = HostOf[j] /\ Holds(i, s) /\ grant[j][s].live /\ process[j] = "running")
\* A slot comes back to an earlier owner, after another one has served it.
NeverReturned ==
    ~\E i, j \in Incarnations, s \in Slots :
        (i # j /\ Holds(i, s) /\ grant[i][s].fence >= 3 /\ grant[j][s].fence \in 2..(grant[i][s].fence - 1)
            /\ \E m \in Messages("released") : (m.from = i /\ m.upto >= 2))
\* After a lease expiry, the slot is served again with the same since and a higher token.
NeverRegranted ==
    ~\E i \in Incarnations, s \in Slots :
        (Holds(i, s) /\ Request(i, s, grant[i][s].since, grant[i][s].fence - 1) \in msgs)
\* A slot that nobody owned, although there were members, is served again.
NeverServedAfterNobody ==
    ~\E i \in Incarnations, s \in Slots :
        (Holds(i, s) /\ \E m \in Messages("table") :
            (m.owner[s] = Nobody /\ m.members # {} /\ m.version < grant[i][s].since))
\* A confirmation commits too late: another batch came before it.
NeverStaleProposal == \A c \in proposed : c.since = since[c.slot]
\* One of two slots that moved together is confirmed while the other one still waits.
NeverOneSlotWaits ==
    ~\E s, t \in Slots : (since[s] = since[t] /\ since[s] > 1 /\ pending[s] = {} /\ pending[t] # {})
=============================================================================
