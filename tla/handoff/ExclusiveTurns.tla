--------------------------- MODULE ExclusiveTurns ---------------------------
(* Adds actor turns to the handoff. A host admits turns under its grants and *)
(* checks its lease before each write. The store then checks the write's     *)
(* fencing token. A turn may outlive its grant, but then has no effect.      *)
(*                                                                           *)
(* Every step of ExclusiveHandoff is also a step here (TurnsKept).           *)
(*                                                                           *)
(* Not modelled: concurrent turns in one slot on one host, written values,   *)
(* reads, and stores without fencing (unsafe if a process freezes between    *)
(* its lease check and its write).                                           *)

\* Above an action, @code names its Python function, and @check what tests it.
\* To check the code against this module, after `make setup`:
\*     .venv/bin/python -m harness.traces --spec ExclusiveHandoff
\*     .venv/bin/python -m pytest tests/core/hosts/test_host.py tests/host/stores/test_stores.py
EXTENDS ExclusiveHandoff

VARIABLES
  \* @owner: host
  turn,             \* per slot: fencing token under which the running turn was admitted, 0 if none runs
  \* @owner: network
  writes,           \* in-flight writes that passed the lease check
  \* @owner: store
  stored            \* per slot: the highest fencing token accepted

turnVars == <<vars, turn, writes, stored>>

NoTurns == [s \in Slots |-> 0]

TurnsInit ==
    /\ Init
    /\ turn = [i \in Incarnations |-> NoTurns]
    /\ writes = {}
    /\ stored = [s \in Slots |-> 0]

\* A handoff step leaves turns unchanged, unless it ends their process.
\* @actor: everybody
TurnsKept ==
    /\ turn' = [i \in Incarnations |-> IF process'[i] \in {"stopped", "crashed"} THEN NoTurns ELSE turn[i]]
    /\ UNCHANGED <<writes, stored>>

-----------------------------------------------------------------------------
\* Admit a call if the host owns the slot, holds a matching grant and has a valid lease.
\* @code: impl/callboard/core/hosts/host.py::HostProtocol.admit
\* @check: tla/check MCExclusiveTurns
\* @check: make properties ONLY=handoff (tests/properties/reference/exclusive_walk.py)
\* @actor: host i
Admit(i, s) ==
    /\ process[i] = "running"
    /\ turn[i][s] = 0
    /\ grant[i][s].live
    /\ lease[i]
    /\ grant[i][s].since = table[i].since[s]
    /\ turn' = [turn EXCEPT ![i] = [@ EXCEPT ![s] = grant[i][s].fence]]
    /\ UNCHANGED <<vars, writes, stored>>

\* A write passes the lease check if the turn's own grant is still held. After that, only the store
\* can stop it.
\* @code: impl/callboard/core/hosts/host.py::HostProtocol.passes_lease_check
\* @check: tla/check MCExclusiveTurns
\* @check: make properties ONLY=handoff (tests/properties/reference/exclusive_walk.py)
\* @actor: host i
Effect(i, s) ==
    /\ turn[i][s] # 0
    /\ grant[i][s].live
    /\ grant[i][s].fence = turn[i][s]
    /\ lease[i]
    /\ writes' = writes \cup {[from |-> i, slot |-> s, fence |-> turn[i][s]]}
    /\ UNCHANGED <<vars, turn, stored>>

\* The turn finishes, is cancelled, or fails the lease check and reports an unknown outcome.
\* @code: impl/callboard/host/runtime/turns/executor.py::TurnExecutor._on_turn_ended
\* @check: tla/check MCExclusiveTurns
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
\* @actor: host i
EndTurn(i, s) ==
    /\ turn[i][s] # 0
    /\ turn' = [turn EXCEPT ![i] = [@ EXCEPT ![s] = 0]]
    /\ UNCHANGED <<vars, writes, stored>>

\* A write's fencing token must be at least the highest that the store accepted for the slot.
Acceptable(w) == w.fence >= stored[w.slot]

\* @code: impl/callboard/host/stores/fencing.py::find_fence_error
\* @check: tla/check MCExclusiveTurns
\* @check: make properties ONLY=stores (tests/properties/reference/store_machine.py)
\* @actor: store
StoreAccepts ==
    /\ \E w \in writes :
           /\ Acceptable(w)
           /\ stored' = [stored EXCEPT ![w.slot] = w.fence]
           /\ writes' = writes \ {w}
    /\ UNCHANGED <<vars, turn>>

\* @code: impl/callboard/host/stores/fencing.py::find_fence_error
\* @check: tla/check MCExclusiveTurns
\* @check: make properties ONLY=stores (tests/properties/reference/store_machine.py)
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
(* Properties. *)

\* A turn is admitted, and its writes pass the lease check, only while its grant is held.
TurnsInsideGrants ==
    [][/\ \A i \in Incarnations, s \in Slots :
              ((turn'[i][s] # turn[i][s] /\ turn'[i][s] # 0)
                  => (/\ Holds(i, s)
                      /\ process[i] = "running"
                      /\ table[i].owner[s] = i
                      /\ grant[i][s].fence = turn'[i][s]))
       /\ \A w \in writes' \ writes :
              (Holds(w.from, w.slot) /\ grant[w.from][w.slot].fence = w.fence)]_turnVars

\* The store never accepts an older fencing token after a newer one.
StoreFenceMonotonic ==
    [][/\ \A s \in Slots : (stored'[s] >= stored[s])
       /\ StoreAccepts => \A w \in writes \ writes' : (stored[w.slot] <= w.fence /\ w.fence <= stored'[w.slot])]_turnVars

\* The store accepts every write whose grant is still held on arrival.
LiveWritesAccepted ==
    [][StoreRejects => \A w \in writes \ writes' :
                           ~(Holds(w.from, w.slot) /\ grant[w.from][w.slot].fence = w.fence)]_turnVars

TurnsTypeOK ==
    /\ TypeOK
    /\ \A i \in Incarnations, s \in Slots : turn[i][s] \in 0..grant[i][s].fence
    /\ \A s \in Slots : stored[s] \in 0..fence[s]
=============================================================================
