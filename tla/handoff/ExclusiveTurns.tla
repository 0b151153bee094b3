--------------------------- MODULE ExclusiveTurns ---------------------------
(* What a right to a slot is for.  A host admits turns of actors under its   *)
(* rights, a gate at the host checks each write of a turn, and a store       *)
(* checks the fence of each write that passed the gate.  A turn may outlive  *)
(* the right under which it was admitted: then nothing that it does counts.  *)
(*                                                                           *)
(* Rights come and go as in ExclusiveHandoff, whose steps are all steps here *)
(* too (TurnsKept).                                                          *)
(*                                                                           *)
(* Left out: more than one turn at a time for each host and slot, what is    *)
(* written, reads, stores that check no fences (unsafe against a process     *)
(* that is frozen between the gate and the store).                           *)
EXTENDS ExclusiveHandoff

VARIABLES
  \* @owner: host
  turn,             \* per slot: fence under which the running turn was admitted, 0 if none runs
  \* @owner: network
  writes,           \* writes that passed a host's gate, on their way to the store
  \* @owner: store
  stored            \* per slot: the highest fence accepted

turnVars == <<vars, turn, writes, stored>>

NoTurns == [s \in Slots |-> 0]

TurnsInit ==
    /\ Init
    /\ turn = [i \in Incarnations |-> NoTurns]
    /\ writes = {}
    /\ stored = [s \in Slots |-> 0]

\* What a step of the handoff means for turns: those of a process that ends do, and no others.
\* @actor: everybody
TurnsKept ==
    /\ turn' = [i \in Incarnations |-> IF process'[i] \in {"stopped", "crashed"} THEN NoTurns ELSE turn[i]]
    /\ UNCHANGED <<writes, stored>>

-----------------------------------------------------------------------------
\* A call is admitted: the table says mine, granted for this since, the lease runs.
\* @actor: host i
Admit(i, s) ==
    /\ process[i] = "running"
    /\ turn[i][s] = 0
    /\ grant[i][s].live
    /\ lease[i]
    /\ grant[i][s].since = table[i].since[s]
    /\ turn' = [turn EXCEPT ![i] = [@ EXCEPT ![s] = grant[i][s].fence]]
    /\ UNCHANGED <<vars, writes, stored>>

\* A write of the running turn passes the gate: the right under which the turn was admitted still
\* lives.  From here on only the store can stop the write.
\* @actor: host i
Effect(i, s) ==
    /\ turn[i][s] # 0
    /\ grant[i][s].live
    /\ grant[i][s].fence = turn[i][s]
    /\ lease[i]
    /\ writes' = writes \cup {[from |-> i, slot |-> s, fence |-> turn[i][s]]}
    /\ UNCHANGED <<vars, turn, stored>>

\* The turn ends, or is cancelled, or its reply finds the gate shut and is reported unknown.
\* @actor: host i
EndTurn(i, s) ==
    /\ turn[i][s] # 0
    /\ turn' = [turn EXCEPT ![i] = [@ EXCEPT ![s] = 0]]
    /\ UNCHANGED <<vars, writes, stored>>

\* The fence of a write has to be at least the highest that the store accepted for the slot.
Acceptable(w) == w.fence >= stored[w.slot]

\* @actor: store
StoreAccepts ==
    /\ \E w \in writes :
           /\ Acceptable(w)
           /\ stored' = [stored EXCEPT ![w.slot] = w.fence]
           /\ writes' = writes \ {w}
    /\ UNCHANGED <<vars, turn>>

\* @actor: store
StoreRejects ==
    /\ \E w \in writes :
           /\ ~Acceptable(w)
           /\ writes' = writes \ {w}
    /\ UNCHANGED <<vars, turn, stored>>

TurnsNext ==
    \/ Next /\ TurnsKept
    \/ StoreAccepts \/ StoreRejects
    \/ \E i \in Incarnations, s \in Slots : Admit(i, s) \/ Effect(i, s) \/ EndTurn(i, s)

TurnsSpec == TurnsInit /\ [][TurnsNext]_turnVars

-----------------------------------------------------------------------------
(* What is promised.                                                         *)

\* No turn is admitted, and no write passes the gate, outside the right that it belongs to.
TurnsInsideGrants ==
    [][/\ \A i \in Incarnations, s \in Slots :
              ((turn'[i][s] # turn[i][s] /\ turn'[i][s] # 0)
                  => (/\ Holds(i, s)
                      /\ process[i] = "running"
                      /\ table[i].owner[s] = i
                      /\ grant[i][s].fence = turn'[i][s]))
       /\ \A w \in writes' \ writes :
              (Holds(w.from, w.slot) /\ grant[w.from][w.slot].fence = w.fence)]_turnVars

\* The store never accepts an older fence after a newer one.
StoreFenceMonotonic ==
    [][/\ \A s \in Slots : (stored'[s] >= stored[s])
       /\ StoreAccepts => \A w \in writes \ writes' : (stored[w.slot] <= w.fence /\ w.fence <= stored'[w.slot])]_turnVars

\* The store refuses no write whose right still lives when the write arrives.
LiveWritesAccepted ==
    [][StoreRejects => \A w \in writes \ writes' :
                           ~(Holds(w.from, w.slot) /\ grant[w.from][w.slot].fence = w.fence)]_turnVars

TurnsTypeOK ==
    /\ TypeOK
    /\ \A i \in Incarnations, s \in Slots : turn[i][s] \in 0..grant[i][s].fence
    /\ \A s \in Slots : stored[s] \in 0..fence[s]
=============================================================================
