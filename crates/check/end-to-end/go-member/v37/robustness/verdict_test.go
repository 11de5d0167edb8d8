package robustness

import (
	"errors"
	"fmt"
	"testing"

	"github.com/stretchr/testify/assert"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
)

var (
	errNoVerdict       = errors.New("no verdict")
	errNotLinearizable = errors.New("the history is not linearizable")
	errCheckFailed     = errors.New("a check of the history failed")
)

// observations are the facts about a run on which its verdict depends.
type observations struct {
	checks           validate.RobustnessResult
	requestRate      float64
	minRequestRate   float64
	isFaultConfirmed bool
}

// verdict returns a violation, errNoVerdict, or nil for a pass. A violation counts even if the run
// was too weak to pass.
func (o observations) verdict() error {
	search := o.checks.Linearization
	switch {
	case search.Status == validate.Failure && search.Message == "illegal":
		return errNotLinearizable
	case hasSearchTimedOut(o.checks):
		return fmt.Errorf("%w: the search for a linearization timed out", errNoVerdict)
	case o.checks.Error() != nil:
		return fmt.Errorf("%w: %w", errCheckFailed, o.checks.Error())
	case o.checks.Watch.Status != validate.Success || o.checks.Serializable.Status != validate.Success:
		return fmt.Errorf("%w: a check did not run", errNoVerdict)
	case o.requestRate < o.minRequestRate:
		return fmt.Errorf("%w: only %.0f requests per second", errNoVerdict, o.requestRate)
	case !o.isFaultConfirmed:
		return fmt.Errorf("%w: no member reached the fault", errNoVerdict)
	default:
		return nil
	}
}

func hasSearchTimedOut(checks validate.RobustnessResult) bool {
	status := checks.Linearization.Status
	return status == validate.Timeout || status == validate.DeadlineExceeded
}

func TestWeakRunHasNoVerdictUnlessItFindsViolation(t *testing.T) {
	if *shouldListUnits {
		fmt.Println(t.Name())
		return
	}

	passing := observations{requestRate: 100, minRequestRate: 100, isFaultConfirmed: true}
	passing.checks.Linearization.Status = validate.Success
	passing.checks.Watch.Status = validate.Success
	passing.checks.Serializable.Status = validate.Success
	assert.NoError(t, passing.verdict())

	timedOut := passing
	timedOut.checks.Linearization.Status = validate.Timeout
	assert.ErrorIs(t, timedOut.verdict(), errNoVerdict)

	for name, weaken := range map[string]func(*observations){
		"low rate":      func(o *observations) { o.requestRate = 99 },
		"missed fault":  func(o *observations) { o.isFaultConfirmed = false },
		"skipped check": func(o *observations) { o.checks.Serializable.Status = validate.Unknown },
	} {
		weak := passing
		weaken(&weak)
		assert.ErrorIs(t, weak.verdict(), errNoVerdict, name)

		weak.checks.Watch.Status = validate.Failure
		assert.ErrorIs(t, weak.verdict(), errCheckFailed, name)
	}
}
