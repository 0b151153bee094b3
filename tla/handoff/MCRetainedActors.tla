-------------------------- MODULE MCRetainedActors --------------------------
(* Bounds of RetainedActors: hosts are symmetric.                            *)
EXTENDS RetainedProof, FiniteSets, TLC

ASSUME Assert(Cardinality(Hosts) <= MaxVersion,
              "Hosts: each version gives the slot to one host. Raise MaxVersion.")

Symmetry == Permutations(Hosts)

LiveSpec == Spec /\ Fair
LiveSpecTurnsEnd == Spec /\ Fair /\ TurnsEnd

\* Situations that must be reachable: each of these fails.
NeverServedDuringTurn ==
    \A g, h \in Hosts : ~(g # h /\ grant[g]["actor"] # 0 /\ grant[h]["rest"] > grant[g]["actor"])
NeverReturnedToRetainer ==
    \A h \in Hosts : ~(grant[h]["actor"] # 0 /\ grant[h]["rest"] > grant[h]["actor"] + 1)
=============================================================================
