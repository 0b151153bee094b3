// Command recheck checks a history.json of the fault suite with Porcupine.
//
// It shares no models and no preprocessing with the Python checkers. It prints
// a JSON object with the verdict on each key, and renders the first illegal key
// of each kind as porcupine-KIND.html in the history's directory.
package main

import (
	"encoding/json"
	"flag"
	"log"
	"os"
	"path/filepath"
	"slices"
	"sort"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
)

// models has the model of each kind of key. The kind ends at the first slash.
var models = map[string]porcupine.Model{
	"members": newModel(stepMembers),
	"mark":    newModel(stepRegister),
	"list":    newModel(stepList),
}

type history struct {
	Operations []struct {
		Function, Key, Outcome, Replica string
		Argument, Result                json.RawMessage
		Called                          int64 `json:"called_ns"`
		Returned                        int64 `json:"returned_ns"`
	}
	Notes []struct {
		Kind   string
		At     int64 `json:"at_ns"`
		Fields struct {
			Name      json.RawMessage
			TimeoutMs int64 `json:"timeout_ms"`
		}
	}
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

// split returns the elements of an array, a scalar as one element, and nil for null.
func split(raw json.RawMessage) []string {
	if string(raw) == "null" {
		return nil
	}
	var items []json.RawMessage
	if json.Unmarshal(raw, &items) != nil {
		return []string{string(raw)}
	}
	texts := []string{}
	for _, item := range items {
		texts = append(texts, string(item))
	}
	return texts
}

func groupByKey(h history, staleReads bool) map[string][]porcupine.Operation {
	byKey, joined, deferred := map[string][]porcupine.Operation{}, map[string]int64{}, map[string]int{}
	sort.SliceStable(h.Operations, func(a, b int) bool { return h.Operations[a].Called < h.Operations[b].Called })
	for _, o := range h.Operations {
		r := request{o.Function, strings.Join(split(o.Argument), ","), o.Replica, split(o.Result), o.Outcome == "info", deferred[o.Key]}
		if o.Key != "members" && !strings.HasPrefix(o.Key, "mark/") && !strings.HasPrefix(o.Key, "list/") {
			continue // a workload of harness/workloads, which has its own checker
		}
		isRead := o.Function == "read" || o.Function == "list"
		if o.Outcome == "fail" || isRead && (r.unknown || staleReads && strings.HasPrefix(o.Key, "list/")) {
			continue
		}
		if r.unknown {
			o.Returned = o.Called // from here on it is pending: see state
			deferred[o.Key]++
		}
		if o.Function == "join" {
			joined[r.argument] = o.Called
		}
		byKey[o.Key] = append(byKey[o.Key], porcupine.Operation{Input: r, Call: o.Called, Return: o.Returned})
	}
	for _, note := range h.Notes {
		if note.Kind != "evicted" {
			continue
		}
		// An eviction happens between the end of the failure timeout and its report.
		r := request{function: "evict", argument: string(note.Fields.Name)}
		earliest := joined[r.argument] + note.Fields.TimeoutMs*int64(time.Millisecond)
		if earliest > note.At {
			r.function, earliest = "evict too early", note.At
		}
		byKey["members"] = append(byKey["members"], porcupine.Operation{Input: r, Call: earliest, Return: note.At})
	}
	return byKey
}

// assignRows puts overlapping operations into different rows of the rendering.
func assignRows(operations []porcupine.Operation) {
	var busyUntil []int64
	for at, o := range operations {
		row := slices.IndexFunc(busyUntil, func(end int64) bool { return end < o.Call })
		if row < 0 {
			row, busyUntil = len(busyUntil), append(busyUntil, 0)
		}
		operations[at].ClientId, busyUntil[row] = row, o.Return
	}
}

func main() {
	timeout := flag.Duration("timeout", time.Minute, "limit for all searches together")
	staleReads := flag.Bool("stale-reads", false, "ignore reads of actors, which may be stale under policy eventual")
	flag.Parse()
	data, err := os.ReadFile(flag.Arg(0))
	must(err)
	var h history
	must(json.Unmarshal(data, &h))

	byKey, keys := groupByKey(h, *staleReads), []string{}
	for key := range byKey {
		keys = append(keys, key)
	}
	slices.Sort(keys)
	verdicts, rendered := map[string]porcupine.CheckResult{}, map[string]bool{}
	deadline := time.Now().Add(*timeout)
	for _, key := range keys {
		kind, _, _ := strings.Cut(key, "/")
		model, found := models[kind]
		if !found {
			log.Fatalf("no model for key %q", key)
		}
		verdicts[key] = porcupine.Unknown
		if left := time.Until(deadline); left > 0 {
			assignRows(byKey[key])
			verdict, info := porcupine.CheckOperationsVerbose(model, byKey[key], left)
			verdicts[key] = verdict
			if verdict == porcupine.Illegal && !rendered[kind] {
				rendered[kind] = true
				must(porcupine.VisualizePath(model, info, filepath.Join(filepath.Dir(flag.Arg(0)), "porcupine-"+kind+".html")))
			}
		}
	}
	must(json.NewEncoder(os.Stdout).Encode(verdicts))
}
