package apiserver

import (
	cryptorand "crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"time"

	"mainstay.test/member/kubernetes/cluster"
)

// writer changes objects that no other client writes.
//
// Each write is conditional, so it takes effect at most once. The writer repeats it until the
// outcome is known, which leaves no uncertain write in the history.
type writer struct {
	server  *apiServer
	history *history
	objects []objectVersion
}

// changeRandomObject updates an object, or replaces it with one of another name.
func (w *writer) changeRandomObject() error {
	index := rand.N(len(w.objects))
	if rand.N(4) > 0 {
		return w.update(index)
	}

	if err := w.delete(index); err != nil {
		return err
	}
	return w.create()
}

func (w *writer) create() error {
	// Random names spread the changes over all chunks of a stream.
	request := newBlob(randomText(16))
	version, wasRepeated, err := w.store(http.MethodPost, blobsPath, request)
	if err != nil {
		return err
	}
	if wasRepeated {
		// A delayed attempt could recreate this object after a delete, so leave it alone.
		return w.create()
	}

	w.objects = append(w.objects, version)
	return nil
}

func (w *writer) update(index int) error {
	object := w.objects[index]
	request := newBlob(object.name)
	request.Metadata.ResourceVersion = object.revision
	version, _, err := w.store(http.MethodPut, blobsPath+"/"+object.name, request)
	if err != nil {
		return err
	}

	w.objects[index] = version
	return nil
}

// store creates or updates an object, and records the new version.
func (w *writer) store(method string, path string, request blob) (version objectVersion, wasRepeated bool, err error) {
	previousRevision := w.history.revision()
	var response blob
	wasRepeated, err = repeatUntilDecided(func() error {
		return w.server.call(method, path, request, &response)
	})
	if wasRepeated && hasStatus(err, http.StatusConflict) {
		// Only an earlier attempt can have caused the conflict.
		_, err = repeatUntilDecided(func() error {
			return w.server.call(http.MethodGet, blobsPath+"/"+request.Metadata.Name, nil, &response)
		})
	}
	if err != nil {
		return version, wasRepeated, fmt.Errorf("%s of %+v: %w", method, request.version(), err)
	}

	version = response.version()
	if response.Payload != request.Payload || version.revision <= previousRevision {
		err = fmt.Errorf("wrote %+v after revision %d, but got %+v", request.version(), previousRevision, version)
		return version, wasRepeated, err
	}
	w.history.recordVersion(version)
	return version, wasRepeated, nil
}

func (w *writer) delete(index int) error {
	name := w.objects[index].name
	bounds := deletion{earliestRevision: w.history.revision() + 1}
	wasRepeated, err := repeatUntilDecided(func() error {
		return w.server.call(http.MethodDelete, blobsPath+"/"+name, nil, new(any))
	})
	isDeletedByEarlierAttempt := wasRepeated && hasStatus(err, http.StatusNotFound)
	if err != nil && !isDeletedByEarlierAttempt {
		return fmt.Errorf("DELETE of %s: %w", name, err)
	}

	_, err = repeatUntilDecided(func() (err error) {
		bounds.latestRevision, err = w.server.readRevision()
		return err
	})
	if err != nil {
		return err
	}

	w.history.recordDeletion(name, bounds)
	w.objects = slices.Delete(w.objects, index, index+1)
	return nil
}

// repeatUntilDecided repeats a request while it fails with a server error, up to cluster.Timeout.
func repeatUntilDecided(request func() error) (wasRepeated bool, err error) {
	deadline := time.Now().Add(cluster.Timeout)
	for {
		err = request()
		status, isStatus := errors.AsType[statusError](err)
		isUndecided := isStatus && status.code >= http.StatusInternalServerError
		if !isUndecided || time.Now().After(deadline) {
			return wasRepeated, err
		}

		wasRepeated = true
		time.Sleep(100 * time.Millisecond)
	}
}

func newBlob(name string) blob {
	object := blob{APIVersion: blobAPIVersion, Kind: "Blob", Payload: randomText(payloadBytes)}
	object.Metadata.Name = name
	return object
}

func randomText(length int) string {
	randomBytes := make([]byte, length/2)
	cryptorand.Read(randomBytes)
	return hex.EncodeToString(randomBytes)
}
