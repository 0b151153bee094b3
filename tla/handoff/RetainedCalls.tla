---------------------------- MODULE RetainedCalls ----------------------------
(* Call admission for an actor whose slot is moving. While the previous      *)
(* owner finishes its turn, it admits calls from the same chain, which the   *)
(* turn may be waiting for, and calls to interleaving methods. All other     *)
(* calls wait at the new owner.                                              *)
(*                                                                           *)
(* Every step of RetainedActors is also a step here (CallsKept). If a lease  *)
(* expires, the host cancels its turns. A cancelled turn has no further      *)
(* effect, because its fencing token matches no later grant.                 *)
EXTENDS RetainedActors, FiniteSets, TLC

ASSUME Assert(Cardinality(Hosts) <= MaxVersion,
              "Hosts: each version gives the slot to one host. Raise MaxVersion.")

CONSTANT MaxTurns   \* concurrent turns per host

VARIABLES
  \* @owner: host
  turns             \* how many turns of the actor run at the host

callVars == <<vars, turns>>

CallsInit == Init /\ turns = [h \in Hosts |-> 0]

\* A host releases the actor only between turns. Turns end with their process.
\* @actor: everybody
CallsKept ==
    /\ \A h \in Hosts : ((alive'[h] /\ grant'[h]["actor"] # grant[h]["actor"]) => turns[h] = 0)
    /\ turns' = [h \in Hosts |-> IF alive'[h] THEN turns[h] ELSE 0]

\* An ordinary call: the table of the host says that it owns the slot, and no turn runs.
\* @actor: host h
Admit(h) ==
    /\ turns[h] = 0
    /\ grant[h]["actor"] # 0
    /\ grant[h]["actor"] = since[table[h]]
    /\ turns' = [turns EXCEPT ![h] = 1]
    /\ UNCHANGED vars

\* Admit a call from the running chain or to an interleaving method. A turn must still be running
\* when it arrives, regardless of who owns the slot.
\* @actor: host h
LetIn(h) ==
    /\ turns[h] > 0
    /\ turns[h] < MaxTurns
    /\ turns' = [turns EXCEPT ![h] = @ + 1]
    /\ UNCHANGED vars

\* @actor: host h
EndTurn(h) ==
    /\ turns[h] > 0
    /\ turns' = [turns EXCEPT ![h] = @ - 1]
    /\ UNCHANGED vars

\* @actor: environment
LapseInTurns(h) ==
    /\ turns[h] > 0
    /\ Lapse(h)
    /\ turns' = [turns EXCEPT ![h] = 0]

CallsNext ==
    \/ Next /\ CallsKept
    \/ \E h \in Hosts : LapseInTurns(h) \/ Admit(h) \/ LetIn(h) \/ EndTurn(h)

CallsSpec == CallsInit /\ [][CallsNext]_callVars

-----------------------------------------------------------------------------
\* Turns of the actor never run at two hosts.
TurnsAtOneHost == \A g, h \in Hosts : (g # h => (turns[g] = 0 \/ turns[h] = 0))

\* A turn runs only where the host has a grant for the actor.
TurnsHaveGrants == \A h \in Hosts : (turns[h] > 0 => grant[h]["actor"] # 0)

\* If no turn is running, only a host that owns the slot in its own table admits a call.
OthersWaitAtTheOwner ==
    [][\A h \in Hosts : ((turns[h] = 0 /\ turns'[h] > 0) => owner[table[h]] = h)]_callVars

-----------------------------------------------------------------------------
\* For TLC: hosts are symmetric.
Symmetry == Permutations(Hosts)

\* Reachability check, expected to fail: a host admits a call after learning that the slot moved.
NeverLetInAfterMove ==
    [][\A h \in Hosts : (turns'[h] > turns[h] => grant[h]["actor"] = since[table[h]])]_callVars
=============================================================================
