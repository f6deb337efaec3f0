// Command porcupine checks a history of kvnode's test kit with the Porcupine linearizability
// checker, as a second opinion that shares no code with the kit's own checker.
//
//	go run . [-timeout 10m] history.jsonl
//
// It prints a JSON object that maps each "keyspace/key" to Ok, Illegal or Unknown (the timeout
// passed). The exit status is 0 if every key is Ok, 1 if not, and 2 if the history is unreadable.
// client/kvclient/testing/history.py describes the input.
package main

import (
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"os"
	"time"

	"github.com/anishathalye/porcupine"
)

// event is one line of a history: the start of an operation, or its end.
type event struct {
	Op        int
	Type      string
	F         string
	Keyspace  string
	Key       string
	Value     *string
	Condition string
	Expected  json.RawMessage
	Version   *uint64
}

// readCalls returns the calls of a history in the order of their starts. Line numbers are the time.
func readCalls(input io.Reader) ([]*call, error) {
	var calls []*call
	running := map[int]*call{}
	decoder := json.NewDecoder(input)
	for line := int64(1); ; line++ {
		e := event{Keyspace: "default"}
		err := decoder.Decode(&e)
		if err == io.EOF {
			return calls, nil
		}
		switch {
		case err != nil, e.Type == "fault", e.Type == "final":
		case e.Type == "invoke":
			c := &call{request: e, start: line, result: event{Type: "uncertain"}}
			running[e.Op] = c
			calls = append(calls, c)
			if e.Condition == "version" {
				err = json.Unmarshal(e.Expected, &c.expectedVersion)
			} else if e.Condition == "equals" {
				err = json.Unmarshal(e.Expected, &c.expectedValue)
			}
		case running[e.Op] == nil:
			err = fmt.Errorf("operation %d is not running", e.Op)
		default:
			running[e.Op].result, running[e.Op].end = e, line
			delete(running, e.Op)
		}
		if err != nil {
			return nil, fmt.Errorf("line %d: %w", line, err)
		}
	}
}

// operationsByKey converts calls to Porcupine's operations, and drops those that had no effect.
//
// An uncertain write stays open beyond a last operation that marks the end of the history. If
// Porcupine orders the write after that mark, the write never took effect.
func operationsByKey(calls []*call) map[string][]porcupine.Operation {
	const endOfHistory = int64(1) << 60
	keys := map[string][]porcupine.Operation{}
	uncertainNumbers := map[string]int{}
	for _, c := range calls {
		key := c.request.Keyspace + "/" + c.request.Key
		if keys[key] == nil {
			mark := porcupine.Operation{Input: endMark{}, Call: endOfHistory, Return: endOfHistory}
			keys[key] = []porcupine.Operation{mark}
		}
		if c.result.Type == "not_applied" || c.result.Type == "fail" || c.isUncertain() && c.isRead() {
			continue
		}
		if c.isUncertain() {
			c.end = endOfHistory + 1
			if c.request.F == "next_number" {
				uncertainNumbers[key]++
				c.rank = uncertainNumbers[key]
			}
		}
		keys[key] = append(keys[key], porcupine.Operation{Input: c, Call: c.start, Return: c.end})
	}
	return keys
}

func exitOn(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(2)
	}
}

func main() {
	timeout := flag.Duration("timeout", 10*time.Minute, "the time limit for each key")
	flag.Parse()
	file, err := os.Open(flag.Arg(0))
	exitOn(err)
	calls, err := readCalls(file)
	exitOn(err)
	status := 0
	results := map[string]porcupine.CheckResult{}
	for key, operations := range operationsByKey(calls) {
		results[key] = porcupine.CheckOperationsTimeout(model, operations, *timeout)
		if results[key] != porcupine.Ok {
			status = 1
		}
	}
	exitOn(json.NewEncoder(os.Stdout).Encode(results))
	os.Exit(status)
}
