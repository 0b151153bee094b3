--------------------- MODULE LIVEEventualDissemination ---------------------
(* Liveness of EventualDissemination. Faults (crash, partition, loss,         *)
(* corruption, compaction, leader change, removal of a healthy host) draw on  *)
(* a finite budget. After that, only dead or partitioned hosts are removed,   *)
(* and only partitioned hosts consider themselves isolated. A partition may   *)
(* never heal.                                                                *)
EXTENDS MCEventualDissemination

CONSTANT Budget

ASSUME Assert(MaxVersion = 0 /\ MaxIncarnation = 0 /\ MaxEpoch = 0 /\ MaxMsgs = 0,
              "MaxVersion, MaxIncarnation, MaxEpoch, MaxMsgs: this model ignores them. Raise Budget instead.")

VARIABLE budget

LVars == <<vars, budget>>

LSendReport(h) == (\A m \in msgs : m.h # h) /\ E!SendReport(h)
LRemove(h)     == (~up[h] \/ h \in cut) /\ E!Remove(h)
LIsolate(h)    == h \in cut /\ E!Isolate(h)
LNone          == FALSE
LNoneOf(h)     == FALSE

LFault ==
    /\ budget > 0
    /\ budget' = budget - 1
    /\ \/ \E h \in Hosts : \/ E!Crash(h) \/ E!Lose(h) \/ E!Cut(h) \/ E!Remove(h)
                           \/ (RotOn /\ E!Rot(h))
       \/ E!Compact
       \/ E!NewLeader

LInit == Init /\ budget = Budget
LNext == (Next /\ UNCHANGED budget) \/ LFault

LiveSpec == LInit /\ [][LNext]_LVars /\ Fairness
=============================================================================
