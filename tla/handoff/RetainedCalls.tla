---------------------------- MODULE RetainedCalls ----------------------------
(* Which calls reach an actor while its slot moves.  The former owner        *)
(* finishes the turn that it has.  Meanwhile it lets in calls of the same    *)
(* chain, which the turn may wait for, and calls of methods that may         *)
(* interleave.  All other calls wait at the slot's new owner.                *)
(*                                                                           *)
(* Rights come and go as in RetainedActors, whose steps are all steps here   *)
(* too (CallsKept).  A lease may lapse while turns run.  The host cancels    *)
(* them, and what is left of them has no effects: their fence is not that of *)
(* a later right.                                                            *)
EXTENDS RetainedActors, TLC

CONSTANT MaxTurns   \* at the same time, at one host

VARIABLES
  \* @owner: host
  turns             \* how many turns of the actor run at the host

callVars == <<vars, turns>>

CallsInit == Init /\ turns = [h \in Hosts |-> 0]

\* A host gives up its right to the actor between turns only.  Turns end with their process.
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

\* A call of the running chain, or of a method that may interleave.  It may have been sent long ago: what counts
\* is that a turn still runs when the call arrives, whoever owns the slot by then.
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

\* A turn runs only where the host has a right to the actor.
TurnsHaveGrants == \A h \in Hosts : (turns[h] > 0 => grant[h]["actor"] # 0)

\* A call that finds no turn is admitted only by the host that owns the slot in its own table: others wait there.
OthersWaitAtTheOwner ==
    [][\A h \in Hosts : ((turns[h] = 0 /\ turns'[h] > 0) => owner[table[h]] = h)]_callVars

-----------------------------------------------------------------------------
\* For TLC: the hosts are alike.
Symmetry == Permutations(Hosts)

\* A situation that must be reachable, so this fails: a host lets a call in though its table says that the slot moved.
NeverLetInAfterMove ==
    [][\A h \in Hosts : (turns'[h] > turns[h] => grant[h]["actor"] = since[table[h]])]_callVars
=============================================================================
