package apiserver

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

var (
	errStaleList        = errors.New("stale list")
	errWrongRevision    = errors.New("page at the wrong revision")
	errWrongCount       = errors.New("wrong count of remaining objects")
	errWrongOrder       = errors.New("object repeated or out of order")
	errMissingObject    = errors.New("missing object")
	errUnexpectedObject = errors.New("unexpected object")
	errWrongVersion     = errors.New("wrong version of an object")
)

// objectVersion identifies the result of a create or an update.
type objectVersion struct {
	name     string
	revision int64
	checksum uint32
}

// deletion bounds the revision of a delete, which the API server does not return.
type deletion struct {
	earliestRevision int64
	latestRevision   int64
}

// observedPage is one response to a list request.
type observedPage struct {
	revision       int64
	objects        []objectVersion
	remainingCount int
}

// observedList is a complete list.
type observedList struct {
	// source names the API server and the query.
	source string
	// minRevision is the newest revision that any client had seen before the list began.
	minRevision int64
	// isExact means that the client requested exactly minRevision.
	isExact bool
	pages   []observedPage
}

// history records the writes and lists of all clients. Names of objects are never reused.
type history struct {
	mutex          sync.Mutex
	versions       map[string][]objectVersion
	deletions      map[string]deletion
	lists          []observedList
	newestRevision int64
}

func newHistory() *history {
	return &history{versions: map[string][]objectVersion{}, deletions: map[string]deletion{}}
}

// revision returns the newest revision that any client has seen.
func (h *history) revision() int64 {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	return h.newestRevision
}

func (h *history) recordVersion(version objectVersion) {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	h.versions[version.name] = append(h.versions[version.name], version)
	h.newestRevision = max(h.newestRevision, version.revision)
}

func (h *history) recordDeletion(name string, bounds deletion) {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	h.deletions[name] = bounds
	h.newestRevision = max(h.newestRevision, bounds.latestRevision)
}

func (h *history) recordList(list observedList) {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	h.lists = append(h.lists, list)
	h.newestRevision = max(h.newestRevision, list.pages[0].revision)
}

// check returns the first violation in any list. All clients must have finished.
func (h *history) check() error {
	for _, list := range h.lists {
		if err := h.checkList(list); err != nil {
			return fmt.Errorf("list from %s at revision %d: %w", list.source, list.pages[0].revision, err)
		}
	}
	return nil
}

func (h *history) checkList(list observedList) error {
	revision := list.pages[0].revision
	if revision < list.minRevision {
		return fmt.Errorf("%w: a client had seen revision %d", errStaleList, list.minRevision)
	}
	if list.isExact {
		revision = list.minRevision
	}

	var objects []objectVersion
	for _, page := range list.pages {
		if page.revision != revision {
			return fmt.Errorf("%w: %d, expected %d", errWrongRevision, page.revision, revision)
		}
		objects = append(objects, page.objects...)
	}
	if err := h.checkObjects(objects, revision); err != nil {
		return err
	}

	remainingCount := len(objects)
	for _, page := range list.pages {
		remainingCount -= len(page.objects)
		if page.remainingCount != remainingCount {
			return fmt.Errorf("%w: %d, expected %d", errWrongCount, page.remainingCount, remainingCount)
		}
	}
	return nil
}

func (h *history) checkObjects(objects []objectVersion, revision int64) error {
	isListed := map[string]bool{}
	for index, object := range objects {
		if index > 0 && object.name <= objects[index-1].name {
			return fmt.Errorf("%w: %s", errWrongOrder, object.name)
		}
		isListed[object.name] = true

		expected, isCreated := h.findVersion(object.name, revision)
		bounds, hasDeletion := h.deletions[object.name]
		isDeleted := hasDeletion && bounds.latestRevision <= revision
		if !isCreated || isDeleted {
			return fmt.Errorf("%w: %+v", errUnexpectedObject, object)
		}
		if object != expected {
			return fmt.Errorf("%w: %+v, expected %+v", errWrongVersion, object, expected)
		}
	}

	for name := range h.versions {
		expected, isCreated := h.findVersion(name, revision)
		bounds, hasDeletion := h.deletions[name]
		mayBeDeleted := hasDeletion && bounds.earliestRevision <= revision
		if isCreated && !mayBeDeleted && !isListed[name] {
			return fmt.Errorf("%w: %+v", errMissingObject, expected)
		}
	}
	return nil
}

// findVersion returns the last version of an object that was written up to the revision.
func (h *history) findVersion(name string, revision int64) (objectVersion, bool) {
	for _, version := range slices.Backward(h.versions[name]) {
		if version.revision <= revision {
			return version, true
		}
	}
	return objectVersion{}, false
}

func TestCheckerFindsPlantedViolations(t *testing.T) {
	oldA := objectVersion{name: "a", revision: 2, checksum: 1}
	b := objectVersion{name: "b", revision: 3, checksum: 2}
	newA := objectVersion{name: "a", revision: 4, checksum: 3}
	damagedB := objectVersion{name: "b", revision: 3, checksum: 4}

	listAt := func(revision int64, objects ...objectVersion) observedList {
		return observedList{pages: []observedPage{{revision: revision, objects: objects}}}
	}
	twoPages := func(remainingCount int, secondRevision int64) observedList {
		return observedList{pages: []observedPage{
			{revision: 3, objects: []objectVersion{oldA}, remainingCount: remainingCount},
			{revision: secondRevision, objects: []objectVersion{b}},
		}}
	}
	validPages := twoPages(1, 3).pages

	cases := []struct {
		name     string
		list     observedList
		expected error
	}{
		{"valid pages", observedList{minRevision: 3, isExact: true, pages: validPages}, nil},
		{"present during the delete", listAt(6, newA, b), nil},
		{"absent during the delete", listAt(6, newA), nil},
		{"truncated stream", listAt(5, newA), errMissingObject},
		{"repeated chunk", listAt(4, newA, b, b), errWrongOrder},
		{"swapped chunks", listAt(4, b, newA), errWrongOrder},
		{"lost update", listAt(4, oldA, b), errWrongVersion},
		{"lost delete", listAt(7, newA, b), errUnexpectedObject},
		{"update from the future", listAt(3, newA, b), errWrongVersion},
		{"create from the future", listAt(2, oldA, b), errUnexpectedObject},
		{"damaged value", listAt(4, newA, damagedB), errWrongVersion},
		{"stale read", observedList{minRevision: 4, pages: validPages}, errStaleList},
		{"ignored revision", observedList{minRevision: 2, isExact: true, pages: validPages}, errWrongRevision},
		{"pages of two revisions", twoPages(1, 4), errWrongRevision},
		{"wrong count", twoPages(2, 3), errWrongCount},
	}
	for _, testCase := range cases {
		history := newHistory()
		history.recordVersion(oldA)
		history.recordVersion(b)
		history.recordVersion(newA)
		history.recordDeletion("b", deletion{earliestRevision: 6, latestRevision: 7})
		history.recordList(testCase.list)

		require.ErrorIs(t, history.check(), testCase.expected, testCase.name)
	}
}
