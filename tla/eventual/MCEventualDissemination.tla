---------------------- MODULE MCEventualDissemination ----------------------
(* Bounds for EventualDissemination: versions, incarnations, leaders,       *)
(* messages in flight (one report per host among them).  Partitions are not *)
(* needed for safety: a message that is never delivered does the same.      *)
EXTENDS EventualDissemination, TLC

CONSTANTS MaxVersion, MaxIncarnation, MaxEpoch, MaxMsgs, RotOn

ASSUME Hosts \subseteq Nat

\* The configs of LIVEEventualDissemination set this. They bound faults differently.
Liveness == FALSE

\* Reject bounds that the model cannot use, so that no run seems to cover more than it does.
ASSUME Assert(\A j, k \in Keys : j = k \/ \E n \in 1..Cardinality(Hosts) : j % n # k % n,
              "Keys: two keys have the same owner in every table. Add Hosts.")
ASSUME Assert(Liveness \/ Cardinality(Hosts) <= MaxVersion,
              "Hosts: each join needs a version. Raise MaxVersion.")
ASSUME Assert(Liveness \/ MaxIncarnation <= MaxVersion,
              "MaxIncarnation: each join needs a version. Raise MaxVersion.")
ASSUME Assert(Liveness \/ MaxVersion <= 2 * Cardinality(Hosts) * MaxIncarnation,
              "MaxVersion: an incarnation joins and leaves only once. Raise MaxIncarnation, or add Hosts.")

\* the (k mod n)-th smallest name of the table runs key k
MCOwner(t, k) ==
    CHOOSE h \in t : Cardinality({g \in t : g < h}) = k % Cardinality(t)

E == INSTANCE EventualDissemination WITH Owner <- MCOwner

Reporting(h) == \E m \in msgs : m.h = h /\ m.type = "report"
Room == Cardinality(msgs) < MaxMsgs

MCJoin(h)         == version < MaxVersion /\ E!Join(h)
MCRemove(h)       == version < MaxVersion /\ E!Remove(h)
MCStart(h)        == incarnation[h] < MaxIncarnation /\ E!Start(h)
MCRecvGone(h)     == incarnation[h] < MaxIncarnation /\ E!RecvGone(h)
MCNewLeader       == epoch < MaxEpoch /\ E!NewLeader
MCSendReport(h)   == Room /\ ~Reporting(h) /\ E!SendReport(h)
MCSendDelta(h)    == Room /\ E!SendDelta(h)
MCSendSnapshot(h) == Room /\ E!SendSnapshot(h)
Off              == FALSE
MCCut(h)         == Off /\ E!Cut(h)
MCRot(h)          == RotOn /\ E!Rot(h)

-----------------------------------------------------------------------------
(* Reachability checks. Each negates a state that a config expects TLC to    *)
(* find.                                                                     *)

ToLiving(m) == up[m.h] /\ incarnation[m.h] = m.inc /\ installed[m.h] # 0
\* A delta starts from a version that its host has not seen.
NeverGap == ~(\E m \in msgs : m.type = "delta" /\ ToLiving(m) /\ m.from > installed[m.h])
\* A host receives a stale delta.
NeverStaleDelta == ~(\E m \in msgs : m.type = "delta" /\ ToLiving(m) /\ m.to < installed[m.h])
\* A host with a table gets a snapshot because the leader's history does not reach back to it.
NeverTooLateForDelta ==
    ~(\E m \in msgs : m.type = "snapshot" /\ ToLiving(m) /\ installed[m.h] < base /\ base = m.to)
\* A removed host is back under its next incarnation.
NeverReturned ==
    ~(\E h \in Hosts : /\ up[h] /\ InStep(h) /\ incarnation[h] = 2
                       /\ \E v \in 2..version : history[v - 1][h] = 1 /\ history[v][h] = 0)
\* A host that was removed still serves from its last table.
NeverServesThoughRemoved == ~(\E h \in Hosts, k \in Keys : Runs(h, k) /\ members[h] = 0)
\* ... while the newest table has given the same actor to another host.
NeverRemovedDuplicate ==
    ~(\E g, h \in Hosts, k \in Keys : Runs(g, k) /\ members[g] = 0 /\ Runs(h, k) /\ installed[h] = version)
\* A report shows the leader that a host has the wrong content at the right version.
NeverWrongDigest ==
    ~(\E m \in msgs : m.type = "report" /\ m.v # 0 /\ m.v = version /\ m.digest # Digest(members))

-----------------------------------------------------------------------------
(* Simulation with larger bounds. Faults are rare so that tables can         *)
(* converge.                                                                 *)
Rarely(percent) == RandomElement(1..100) <= percent

SIMCrash(h)  == Rarely(2) /\ E!Crash(h)
SIMRemove(h) == Rarely(5) /\ E!Remove(h)
SIMLose(h)   == Rarely(10) /\ E!Lose(h)
SIMRot(h)    == Rarely(1) /\ E!Rot(h)
SIMCut(h)    == Rarely(3) /\ E!Cut(h)
SIMHeal(h)   == Rarely(10) /\ E!Heal(h)
SIMCompact   == Rarely(10) /\ E!Compact
SIMNewLeader == Rarely(5) /\ E!NewLeader

\* Tables that did not rot agree; a host's own table is one that was committed.
Sound(h) == installed[h] = 0 \/ table[h] = history[installed[h]]
             \/ \E g \in Hosts : table[h][g] = 0 /\ history[installed[h]][g] # 0
SoundTables == \A h \in Hosts : Sound(h)
=============================================================================
