------------------------- MODULE LIVERaftMembership -------------------------
(* Liveness of RaftMembership. Progress assumes a leader that has started   *)
(* its epoch, so it says nothing of a leader that never commits.            *)
(* EpochStarts excludes such a leader.                                      *)
EXTENDS MCRaftMembership

ElectedStays == <>[](\E r \in Replicas : role[r] = "leader" /\ \A q \in Replicas : term[q] <= term[r])
EpochStarts == (CrashesEnd /\ ElectedStays) => LeaderStays
=============================================================================
