; A proof of OneOwner in Placement.tla, for any number of hosts and tables.
;
; The actions have the same names and order as in Placement.tla. They are followed by the lemmas and one query per
; action: can this step break a lemma from a state that satisfies them all? "unsat" means that it cannot.
; Each of these solvers prints "unsat" nine times:
;
;     z3 Placement.smt2
;     cvc5 --incremental --enum-inst-interleave --full-saturate-quant --term-db-mode=all Placement.smt2
;
; A test compares the actions with the steps that TLC takes. Fairness, and so Served, is not proved.

(set-logic ALL)
(declare-sort Host 0)
(declare-sort State 0)
(declare-const Nobody Host)                     ; owns the slot if no host does, and is never a member

; The variables. Tables have numbers from 1 to (newest s).
(declare-fun newest (State) Int)                ; Len(tables)
(declare-fun member (State Int Host) Bool)      ; h \in tables[v].members
(declare-fun owner (State Int) Host)            ; tables[v].owner
(declare-fun move (State Int) Int)              ; tables[v].move
(declare-fun pending (State Host) Bool)         ; h \in pending
(declare-fun granted (State Int) Bool)          ; m \in granted
(declare-fun installed (State Host) Int)        ; installed[h]
(declare-fun serves (State Host) Int)           ; serves[h]
(declare-fun lease (State Host) Bool)           ; h \in lease

(define-fun is-table ((s State) (v Int)) Bool (<= 1 v (newest s)))

; UNCHANGED
(define-fun same-tables ((s State) (t State)) Bool
  (and (= (newest t) (newest s))
       (forall ((v Int)) (=> (is-table s v)
         (and (= (owner t v) (owner s v)) (= (move t v) (move s v))
              (forall ((h Host)) (= (member t v h) (member s v h))))))))
(define-fun same-pending ((s State) (t State)) Bool (forall ((h Host)) (= (pending t h) (pending s h))))
(define-fun same-granted ((s State) (t State)) Bool (forall ((m Int)) (= (granted t m) (granted s m))))
(define-fun same-installed ((s State) (t State)) Bool (forall ((h Host)) (= (installed t h) (installed s h))))
(define-fun same-serves ((s State) (t State)) Bool (forall ((h Host)) (= (serves t h) (serves s h))))
(define-fun same-lease ((s State) (t State)) Bool (forall ((h Host)) (= (lease t h) (lease s h))))

; The actions, from state s to state t
(define-fun Init ((s State)) Bool
  (and (= (newest s) 1) (= (move s 1) 1) (distinct (owner s 1) Nobody)
       (forall ((h Host)) (and (= (member s 1 h) (= h (owner s 1)))
                               (not (pending s h))
                               (= (lease s h) (distinct h Nobody))
                               (= (installed s h) (ite (member s 1 h) 1 0))
                               (= (serves s h) 0)))
       (forall ((m Int)) (= (granted s m) (= m 1)))))

(define-fun Change ((s State) (t State)) Bool
  (let ((n (newest s)) (new (+ (newest s) 1)))
  (let ((moves (distinct (owner t new) (owner s n))))
    (and (= (newest t) new)
         (ite (= (owner t new) Nobody) (not (member t new (owner s n))) (member t new (owner t new)))
         (not (member t new Nobody))
         (forall ((h Host) (v Int))
           (=> (and (member t new h) (not (member s n h)) (is-table s v)) (not (member s v h))))
         (forall ((v Int)) (=> (is-table s v)
           (and (= (owner t v) (owner s v)) (= (move t v) (move s v))
                (forall ((h Host)) (= (member t v h) (member s v h))))))
         (= (move t new) (ite moves new (move s n)))
         (forall ((h Host)) (= (pending t h) (or (pending s h) (and moves (= h (owner s n)) (distinct h Nobody)))))
         (same-granted s t) (same-installed s t) (same-serves s t) (same-lease s t)))))

(define-fun Grant ((s State) (t State)) Bool
  (let ((now (move s (newest s))))
    (and (not (granted s now))
         (forall ((h Host)) (=> (pending s h)
           (or (and (>= (installed s h) now) (= (serves s h) 0)) (not (lease s h)))))
         (forall ((h Host)) (not (pending t h)))
         (forall ((m Int)) (= (granted t m) (or (granted s m) (= m now))))
         (same-tables s t) (same-installed s t) (same-serves s t) (same-lease s t))))

(define-fun Install ((s State) (t State) (h Host)) Bool
  (and (lease s h)
       (< (installed s h) (installed t h))
       (is-table s (installed t h))
       (member s (installed t h) h)
       (forall ((g Host)) (=> (distinct g h) (= (installed t g) (installed s g))))
       (same-tables s t) (same-pending s t) (same-granted s t) (same-serves s t) (same-lease s t)))

(define-fun Serve ((s State) (t State) (h Host)) Bool
  (let ((v (installed s h)))
    (and (distinct v 0)
         (= (owner s v) h) (granted s (move s v))
         (= (serves t h) (move s v))
         (forall ((g Host)) (=> (distinct g h) (= (serves t g) (serves s g))))
         (same-tables s t) (same-pending s t) (same-granted s t) (same-installed s t) (same-lease s t))))

(define-fun Stop ((s State) (t State) (h Host)) Bool
  (and (distinct (serves s h) 0)
       (forall ((g Host)) (= (serves t g) (ite (= g h) 0 (serves s g))))
       (same-tables s t) (same-pending s t) (same-granted s t) (same-installed s t) (same-lease s t)))

(define-fun LeaseEnds ((s State) (t State) (h Host)) Bool
  (and (lease s h)
       (exists ((v Int)) (and (is-table s v) (member s v h)))
       (forall ((g Host)) (= (lease t g) (and (lease s g) (distinct g h))))
       (forall ((g Host)) (= (installed t g) (ite (= g h) 0 (installed s g))))
       (forall ((g Host)) (= (serves t g) (ite (= g h) 0 (serves s g))))
       (same-tables s t) (same-pending s t) (same-granted s t)))

; The lemmas
(define-fun MovesAreCounted ((s State)) Bool    ; a move has the number of its first table, and one owner
  (and (<= 1 (newest s))
       (forall ((v Int)) (=> (is-table s v)
         (and (<= 1 (move s v) v) (= (move s (move s v)) (move s v)) (= (owner s (move s v)) (owner s v)))))
       (forall ((u Int) (v Int)) (=> (and (is-table s u) (is-table s v) (<= u v)) (<= (move s u) (move s v))))))

(define-fun GrantsAreOfMoves ((s State)) Bool
  (forall ((m Int)) (=> (granted s m) (<= 1 m (move s (newest s))))))

(define-fun NobodyHasNoLease ((s State)) Bool (not (lease s Nobody)))

(define-fun InstalledAreTables ((s State)) Bool ; and who has one has a lease
  (forall ((h Host)) (or (= (installed s h) 0) (and (<= 1 (installed s h) (newest s)) (lease s h)))))

; Any host that may still serve under an earlier move, now or after installing a table, is pending, ...
(define-fun EarlierArePending ((s State)) Bool
  (forall ((h Host) (v Int))
    (=> (and (lease s h) (is-table s v) (<= (installed s h) v)
             (= (owner s v) h) (granted s (move s v)) (distinct (move s v) (move s (newest s))))
        (pending s h))))

; ... and only the latest granted move can be started, ...
(define-fun NewestGrantBegins ((s State)) Bool
  (forall ((h Host) (v Int) (m Int))
    (=> (and (lease s h) (is-table s v) (<= (installed s h) v)
             (= (owner s v) h) (granted s (move s v)) (granted s m))
        (<= m (move s v)))))

; ... and served.
(define-fun NewestGrantServes ((s State)) Bool
  (forall ((h Host)) (=> (distinct (serves s h) 0)
    (and (lease s h) (is-table s (serves s h)) (= (owner s (serves s h)) h) (granted s (serves s h))
         (or (pending s h) (= (serves s h) (move s (newest s))))
         (forall ((m Int)) (=> (granted s m) (<= m (serves s h))))))))

(define-fun Lemmas ((s State)) Bool
  (and (MovesAreCounted s) (GrantsAreOfMoves s) (NobodyHasNoLease s) (InstalledAreTables s)
       (EarlierArePending s) (NewestGrantBegins s) (NewestGrantServes s)))

(define-fun OneOwner ((s State)) Bool
  (forall ((g Host) (h Host)) (=> (and (distinct (serves s g) 0) (distinct (serves s h) 0)) (= g h))))

; The questions
(declare-const s State)
(declare-const t State)
(declare-const h Host)

(push) (assert (Init s)) (assert (not (Lemmas s))) (check-sat) (pop)
(push) (assert (Lemmas s)) (assert (not (OneOwner s))) (check-sat) (pop)

(assert (Lemmas s))
(assert (not (Lemmas t)))
(push) (assert (Change s t)) (assert (not (MovesAreCounted t))) (check-sat) (pop)
(push) (assert (Change s t)) (assert (MovesAreCounted t)) (check-sat) (pop)
(push) (assert (Grant s t)) (check-sat) (pop)
(push) (assert (Install s t h)) (check-sat) (pop)
(push) (assert (Serve s t h)) (check-sat) (pop)
(push) (assert (Stop s t h)) (check-sat) (pop)
(push) (assert (LeaseEnds s t h)) (check-sat) (pop)
