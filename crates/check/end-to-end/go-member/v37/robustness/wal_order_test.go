package robustness

import (
	"reflect"
	"slices"

	"github.com/anishathalye/porcupine"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
)

// delayFailedWrites returns a history in which each failed write that reached the WAL starts as
// late as its position there requires.
//
// The search for a linearization is exponential in the number of pending writes, and a stalled disk
// leaves dozens. A later start only adds constraints, so if the result is linearizable, so is the
// original history.
func delayFailedWrites(history []report.ClientReport, wal []model.EtcdRequest) ([]report.ClientReport, error) {
	history = slices.Clone(history)
	var operations []*porcupine.Operation
	for client := range history {
		history[client].KeyValue = slices.Clone(history[client].KeyValue)
		for index := range history[client].KeyValue {
			operations = append(operations, &history[client].KeyValue[index])
		}
	}

	state, err := model.NewReplay(wal).StateForRevision(1)
	if err != nil {
		return nil, err
	}

	failedWrites := findFailedWrites(operations, wal)
	var previousStart int64
	for position, request := range wal {
		state, _ = state.Step(request)
		write, hasFailed := failedWrites[position]
		if !hasFailed {
			continue
		}

		write.Call = max(write.Call, previousStart+1, findLastStartBefore(operations, state.Revision)+1)
		write.Return = max(write.Return, write.Call+1)
		previousStart = write.Call
	}
	return history, nil
}

// findFailedWrites returns the failed operations by their position in the WAL. It leaves out
// requests that were sent more than once, because their position is ambiguous.
func findFailedWrites(operations []*porcupine.Operation, wal []model.EtcdRequest) map[int]*porcupine.Operation {
	writes := map[int]*porcupine.Operation{}
	for _, operation := range operations {
		if operation.Output.(model.MaybeEtcdResponse).Error == "" {
			continue
		}

		position := slices.IndexFunc(wal, func(request model.EtcdRequest) bool {
			return reflect.DeepEqual(request, operation.Input)
		})
		isRepeated := slices.ContainsFunc(operations, func(other *porcupine.Operation) bool {
			return other != operation && reflect.DeepEqual(other.Input, operation.Input)
		})
		if position >= 0 && !isRepeated {
			writes[position] = operation
		}
	}
	return writes
}

// findLastStartBefore returns the latest start of a read or transaction that saw an older revision.
func findLastStartBefore(operations []*porcupine.Operation, revision int64) int64 {
	var lastStart int64
	for _, operation := range operations {
		response := operation.Output.(model.MaybeEtcdResponse)
		hasSucceeded := response.Range != nil || response.Txn != nil
		if hasSucceeded && response.Revision < revision {
			lastStart = max(lastStart, operation.Call)
		}
	}
	return lastStart
}
