----------------------------- MODULE EarlyFailover ----------------------------
(* `callboard run` and `callboard dev` deregister a dead host on its behalf, *)
(* so its slots move without a lease wait. Its last writes may still be on   *)
(* their way to the store.                                                   *)
(*                                                                           *)
(* This is safe only because the reporter is the parent process, which knows *)
(* that the host has exited. A timeout would not be enough.                  *)
EXTENDS MCExclusiveTurns

\* @actor: environment
ReportDeath(i) ==
    /\ process[i] = "crashed"
    /\ msgs' = msgs \cup {Deregistration(i)}
    /\ UNCHANGED <<serverVars, hostVars, over, turn, writes, stored>>

EarlyNext == MCTurnsNext \/ \E i \in Incarnations : ReportDeath(i)

EarlySpec == MCTurnsInit /\ [][EarlyNext]_turnVars
=============================================================================
