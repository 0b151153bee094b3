--------------------- MODULE LIVEBarrierDissemination ---------------------
(* Liveness of BarrierDissemination. Faults (crashes, broken streams, leader *)
(* changes, spurious timeouts and removals, actor types that return) draw on *)
(* a finite budget. After that, timeouts affect only unresponsive hosts.     *)
(* Hosts in Slow have no fairness, and may connect MaxStreams times.         *)
EXTENDS MCBarrierDissemination

CONSTANTS Budget, Slow

ASSUME Assert(MaxTotal = 0 /\ MaxVersion = 0 /\ MaxEpoch = 0 /\ Steady = {},
              "MaxTotal, MaxVersion, MaxEpoch, Steady: this model ignores them. Raise Budget instead.")
ASSUME Assert((MaxStreams = 0) = (Slow = {}),
              "MaxStreams, Slow: MaxStreams bounds the streams of the hosts in Slow. Set both or neither.")

VARIABLE budget

LVars == <<vars, budget>>

Responsive(h) == /\ h \notin Slow /\ Linked(h)
                 /\ net[h][session[h]].open

LConnect(h)   == (h \in Slow => Len(net[h]) < MaxStreams) /\ B!Connect(h)
LRoundTimeout == (\A h \in Participants \ acked : ~Responsive(h)) /\ B!RoundTimeout
LGiveUp(h)    == (~up[h] \/ h \in Slow) /\ B!GiveUp(h)
LNone         == FALSE
LNoneOf(h)    == FALSE

LFault ==
    /\ budget > 0
    /\ budget' = budget - 1
    /\ \/ \E h \in Hosts : B!Crash(h) \/ B!TypesReturn(h) \/ B!Break(h) \/ B!GiveUp(h)
       \/ B!RoundTimeout
       \/ B!NewLeader

LInit == Init /\ budget = Budget
LNext == (Next /\ UNCHANGED budget) \/ LFault

LiveSpec == LInit /\ [][LNext]_LVars /\ LeaderFair /\ \A h \in Hosts \ Slow : HostFair(h)

\* Despite a silent host, every round ends and the other hosts converge.
SlowHostIsolation ==
    RoundsEnd /\ <>[](\A h \in Hosts \ Slow : up[h] => InStep(h))
=============================================================================
