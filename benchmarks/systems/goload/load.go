// Package goload has the load generator and the process protocol of all Go programs.
// benchmarks/process.py describes the protocol.
package goload

import (
	"encoding/json"
	"log"
	"math"
	"os"
	"slices"
	"sync"
	"syscall"
	"time"
)

// Payload is the value of each write.
var Payload = func() []byte {
	value := make([]byte, 100)
	for i := range value {
		value[i] = byte(i)
	}
	return value
}()

// HasOption reports whether the command line has this word. benchmarks/systems/catalog.py sets it.
func HasOption(name string) bool { return slices.Contains(os.Args[1:], name) }

// Setup is the last command line argument of a process.
type Setup struct {
	Index     int
	Addresses []string
	Directory string
}

// State is the result of the command "state".
type State struct {
	Leader bool   `json:"leader"`
	Term   uint64 `json:"term"`
	Writes uint64 `json:"writes"`
}

// Check ends the process if there is an error.
func Check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

// ReadSetup parses the command line.
func ReadSetup() (setup Setup) {
	Check(json.Unmarshal([]byte(os.Args[len(os.Args)-1]), &setup))
	return setup
}

// runRound measures in the same way as run_round in benchmarks/load.py.
func runRound(inFlight int, seconds float64, write func() error) map[string]any {
	start := time.Now()
	end := start.Add(time.Duration(seconds * float64(time.Second)))
	byWorker := make([][]time.Duration, inFlight)
	late := make([]time.Duration, inFlight)
	lastBegin := make([]float64, inFlight)
	var workers sync.WaitGroup
	for worker := range inFlight {
		workers.Add(1)
		go func() {
			defer workers.Done()
			var latencies []time.Duration
			for started := time.Now(); latencies == nil || started.Before(end); {
				lastBegin[worker] = started.Sub(start).Seconds()
				Check(write())
				returned := time.Now()
				latencies = append(latencies, returned.Sub(started))
				started = returned
			}
			last := len(latencies) - 1
			byWorker[worker], late[worker] = latencies[:last], latencies[last]
		}()
	}
	workers.Wait()
	latencies := slices.Concat(byWorker...)
	acknowledged := len(latencies) + inFlight
	allLate := len(latencies) == 0
	if allLate {
		latencies, seconds = late, time.Since(start).Seconds()
	}
	slices.Sort(latencies)
	count := float64(len(latencies))
	percentile := func(fraction float64) float64 {
		return 1000 * latencies[int(math.Ceil(fraction*count))-1].Seconds()
	}
	if !allLate {
		seconds = max(seconds-percentile(0.5)/1000, slices.Max(lastBegin))
	}
	return map[string]any{
		"per_second": count / seconds, "p50_ms": percentile(0.5), "p99_ms": percentile(0.99),
		"acknowledged": acknowledged,
	}
}

// Serve executes commands until it gets "quit". benchmarks/downtime/node.py describes "try_write".
func Serve(state func() State, write func() error) {
	input, output := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	for {
		var request []any
		Check(input.Decode(&request))
		var result any
		switch arguments := request[2].([]any); request[1] {
		case "state":
			result = state()
		case "write":
			result = runRound(int(arguments[0].(float64)), arguments[1].(float64), write)
		case "try_write":
			if err := write(); err != nil {
				result = err.Error()
			}
		case "quit":
			Check(output.Encode([]any{request[0], nil, nil}))
			return
		case "cpu":
			var usage syscall.Rusage
			Check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
			result = float64(usage.Utime.Nano()+usage.Stime.Nano()) / 1e9
		default:
			log.Fatal("unknown command: ", request[1])
		}
		Check(output.Encode([]any{request[0], result, nil}))
	}
}
