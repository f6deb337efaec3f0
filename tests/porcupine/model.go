package main

import (
	"strconv"

	"github.com/anishathalye/porcupine"
)

// call is one operation on a key, with its result.
type call struct {
	request, result event
	start, end      int64
	expectedVersion uint64
	expectedValue   string
	// rank numbers the uncertain next_number calls of a key from 1, and is 0 for other calls. Such
	// calls are interchangeable, so the model takes them in order rather than in every combination.
	rank int
}

func (c *call) isRead() bool      { return c.request.F == "get" || c.request.F == "get_latest" }
func (c *call) isUncertain() bool { return c.result.Type == "uncertain" }

// endMark is the input of the operation that follows all operations with a known result.
type endMark struct{}

// register is the state of one key.
type register struct {
	present bool
	value   string
	// version is that of the last write. If that write returned no version, and nobody has seen the
	// version yet, it is the lowest possible one and versionKnown is false.
	version      uint64
	versionKnown bool
	lastRank     int
	ended        bool
}

// seeVersion reports whether the key can have this version, and remembers that it does.
func (r *register) seeVersion(version uint64) bool {
	if !r.present || version < r.version || r.versionKnown && version != r.version {
		return false
	}
	r.version, r.versionKnown = version, true
	return true
}

// shows reports whether a read or a failed condition can have found the key as `result` says.
func (r *register) shows(result event) bool {
	hasVersion := result.Version != nil && *result.Version != 0
	if result.Value == nil && !hasVersion {
		return !r.present
	}
	if !r.present || result.Value != nil && *result.Value != r.value {
		return false
	}
	return !hasVersion || r.seeVersion(*result.Version)
}

// holds reports whether the condition of a write is true.
func (r *register) holds(c *call) bool {
	switch c.request.Condition {
	case "absent":
		return !r.present
	case "present":
		return r.present
	case "version":
		return r.seeVersion(c.expectedVersion)
	case "equals":
		return r.present && r.value == c.expectedValue
	}
	return true
}

// write applies a write, and reports whether it gives the recorded result with a higher version.
func (r *register) write(c *call) bool {
	switch c.request.F {
	case "put", "put_if":
		r.present, r.value = true, *c.request.Value
	case "delete", "delete_if":
		r.present, r.value = false, ""
	case "next_number":
		number, err := strconv.Atoi(r.value)
		if r.present && err != nil {
			return false
		}
		r.present, r.value = true, strconv.Itoa(number+1)
		if !c.isUncertain() && *c.result.Value != r.value {
			return false
		}
	default:
		panic("unknown operation " + c.request.F)
	}
	lowest := r.version + 1
	r.version, r.versionKnown = lowest, c.result.Version != nil
	if r.versionKnown {
		r.version = *c.result.Version
	}
	return r.version >= lowest
}

func step(state, input, _ interface{}) (bool, interface{}) {
	r := state.(register)
	c, isCall := input.(*call)
	var ok bool
	switch {
	case !isCall || r.ended:
		r, ok = register{ended: true}, true
	case c.isRead():
		ok = r.shows(c.result)
	case c.result.Type == "condition_failed":
		ok = r.shows(c.result) && !r.holds(c)
	case c.rank != 0:
		r.lastRank++
		ok = c.rank == r.lastRank && r.write(c)
	default:
		ok = r.holds(c) && r.write(c)
	}
	return ok, r
}

var model = porcupine.Model{Init: func() interface{} { return register{} }, Step: step}
