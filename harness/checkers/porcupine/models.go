package main

import (
	"fmt"
	"slices"

	"github.com/anishathalye/porcupine"
)

// A request is one operation with its reply. Values are JSON texts.
type request struct {
	function, argument, replica string
	result                      []string // nil for JSON's null
	unknown                     bool
	position                    int // among the writes of unknown outcome to its key
}

// A state is the value of one object, and the writes of unknown outcome that
// have not been observed yet.
//
// Such a write may take effect at any time after its call, or never. Deferring
// it until a reply depends on it accepts the same histories as trying every
// position, without doubling the search for each write.
//
// Porcupine keeps earlier states, so the slices are never modified in place.
type state struct {
	value, pending []string
	deferred       int // how many writes have ever been pending
}

func with(items []string, item string) []string {
	at, _ := slices.BinarySearch(items, item)
	return slices.Insert(slices.Clone(items), at, item)
}

func without(items []string, item string) []string {
	if at := slices.Index(items, item); at >= 0 {
		return slices.Delete(slices.Clone(items), at, at+1)
	}
	return items
}

// consume removes one pending write, and reports whether there was one.
func (s *state) consume(function, argument string) bool {
	before := len(s.pending)
	s.pending = without(s.pending, function+" "+argument)
	return len(s.pending) < before
}

func stepRegister(s *state, r request) bool {
	if r.function == "write" {
		s.value = []string{r.argument}
		return true
	}
	ok := slices.Equal(s.value, r.result) || len(r.result) == 1 && s.consume("write", r.result[0])
	s.value = r.result
	return ok
}

// stepList expects the whole list in the reply to a read or an append.
func stepList(s *state, r request) bool {
	seen := r.result
	if r.function == "append" {
		if len(seen) == 0 || seen[len(seen)-1] != r.argument {
			return false
		}
		seen = seen[:len(seen)-1]
	}
	if len(seen) < len(s.value) || !slices.Equal(seen[:len(s.value)], s.value) {
		return false
	}
	for _, item := range seen[len(s.value):] {
		if !s.consume("append", item) {
			return false
		}
	}
	s.value = r.result
	return true
}

// explain reports whether name can be seen as a member, or as none.
func (s *state) explain(name string, isMember bool) bool {
	if slices.Contains(s.value, name) == isMember {
		return true
	}
	if isMember {
		return s.consume("join", name)
	}
	return s.consume("leave", name) || s.consume("remove", name)
}

func stepMembers(s *state, r request) bool {
	ok, next := true, without(s.value, r.argument)
	switch r.function {
	case "join":
		next = with(next, r.argument)
	case "leave":
	case "remove":
		ok = r.result == nil || s.explain(r.argument, r.result[0] == "true")
	case "evict":
		ok = s.explain(r.argument, true)
	case "list":
		next = slices.Clone(r.result)
		slices.Sort(next)
		ok = len(slices.Compact(next)) == len(r.result)
		for _, name := range slices.Concat(s.value, r.result) {
			ok = ok && s.explain(name, slices.Contains(r.result, name))
		}
	default:
		ok = false
	}
	s.value = next
	return ok
}

func newModel(step func(*state, request) bool) porcupine.Model {
	return porcupine.Model{
		Init: func() any { return state{} },
		Step: func(before, input, _ any) (bool, any) {
			s, r := before.(state), input.(request)
			if r.unknown {
				// These steps commute, so one order suffices for simultaneous calls.
				return r.position == s.deferred, state{s.value, with(s.pending, r.function+" "+r.argument), s.deferred + 1}
			}
			ok := step(&s, r)
			return ok, s
		},
		Equal: func(a, b any) bool {
			return slices.Equal(a.(state).value, b.(state).value) && slices.Equal(a.(state).pending, b.(state).pending)
		},
		DescribeState: func(s any) string { return fmt.Sprintf("%+v", s) },
		DescribeOperation: func(input, _ any) string {
			r := input.(request)
			call := fmt.Sprintf("%s %s(%s)", r.replica, r.function, r.argument)
			if r.unknown {
				return call + " → unknown"
			}
			if r.result == nil {
				return call
			}
			return fmt.Sprintf("%s → %v", call, r.result)
		},
	}
}
