package apiserver

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"k8s.io/apiextensions-apiserver/test/integration/fixtures"
	"k8s.io/client-go/rest"

	"mainstay.test/member/kubernetes/cluster"
)

const (
	definitionsPath = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
	blobAPIVersion  = "mainstay.test/v1"
	blobsPath       = "/apis/" + blobAPIVersion + "/blobs"
)

const blobDefinition = `{
	"apiVersion": "apiextensions.k8s.io/v1",
	"kind": "CustomResourceDefinition",
	"metadata": {"name": "blobs.mainstay.test"},
	"spec": {
		"group": "mainstay.test",
		"scope": "Cluster",
		"names": {"kind": "Blob", "plural": "blobs"},
		"versions": [{
			"name": "v1",
			"served": true,
			"storage": true,
			"schema": {"openAPIV3Schema": {"type": "object", "properties": {"payload": {"type": "string"}}}}
		}]
	}
}`

// blob is the custom resource that the test writes and lists.
type blob struct {
	APIVersion string `json:"apiVersion"`
	Kind       string `json:"kind"`
	Metadata   struct {
		Name            string `json:"name"`
		ResourceVersion int64  `json:"resourceVersion,string,omitempty"`
	} `json:"metadata"`
	Payload string `json:"payload"`
}

func (b blob) version() objectVersion {
	return objectVersion{
		name:     b.Metadata.Name,
		revision: b.Metadata.ResourceVersion,
		checksum: crc32.ChecksumIEEE([]byte(b.Payload)),
	}
}

type blobList struct {
	Metadata struct {
		ResourceVersion    int64 `json:",string"`
		Continue           string
		RemainingItemCount int
	}
	Items []blob
}

// statusError is an unsuccessful response of the API server.
type statusError struct {
	code int
	body string
}

func (e statusError) Error() string {
	return fmt.Sprintf("status %d: %s", e.code, e.body)
}

func hasStatus(err error, code int) bool {
	status, isStatus := errors.AsType[statusError](err)
	return isStatus && status.code == code
}

// apiServer is an API server in the test's process. It is called with a plain HTTP client, because
// the retries of client-go would hide the outcome of a request.
type apiServer struct {
	name   string
	url    string
	client *http.Client
}

func startAPIServer(t *testing.T, name string, etcdURLs []string, flags ...string) *apiServer {
	t.Setenv("KUBE_INTEGRATION_ETCD_URL", strings.Join(etcdURLs, ","))
	// All API servers share their objects, and the test decides when to compact.
	flags = append(flags, "--etcd-prefix=/registry", "--etcd-compaction-interval=0")
	stop, config, _, err := fixtures.StartDefaultServer(t, flags...)
	require.NoError(t, err)
	t.Cleanup(stop)

	client, err := rest.HTTPClientFor(config)
	require.NoError(t, err)
	return &apiServer{name: name, url: config.Host, client: client}
}

// call sends the request, unless it is nil, as JSON, and decodes the response into result.
func (s *apiServer) call(method string, path string, request any, result any) error {
	var requestBody bytes.Buffer
	if request != nil {
		if err := json.NewEncoder(&requestBody).Encode(request); err != nil {
			return err
		}
	}
	httpRequest, err := http.NewRequest(method, s.url+path, &requestBody)
	if err != nil {
		return err
	}
	httpRequest.Header.Set("Content-Type", "application/json")

	response, err := s.client.Do(httpRequest)
	if err != nil {
		return err
	}
	defer response.Body.Close()

	responseBody, err := io.ReadAll(response.Body)
	if err != nil {
		return err
	}
	if response.StatusCode >= http.StatusMultipleChoices {
		return statusError{code: response.StatusCode, body: strings.TrimSpace(string(responseBody))}
	}
	return json.Unmarshal(responseBody, result)
}

// readRevision returns etcd's current revision. It selects one name, so it does not stream.
func (s *apiServer) readRevision() (int64, error) {
	var response blobList
	err := s.call(http.MethodGet, blobsPath+"?fieldSelector=metadata.name%3Dnone", nil, &response)
	return response.Metadata.ResourceVersion, err
}

func (s *apiServer) waitUntilServing(t *testing.T) {
	cluster.Until(t, "the "+s.name+" API server serves blobs", func() bool {
		_, err := s.readRevision()
		return err == nil
	})
}

type listOptions struct {
	// pageSize is 0 for a single response.
	pageSize int
	// isExact requests the newest revision in the history, instead of the current one.
	isExact bool
}

// list reads all blobs, and records the list if it succeeds.
func (s *apiServer) list(history *history, options listOptions) error {
	list := observedList{
		source:      fmt.Sprintf("the %s API server %+v", s.name, options),
		minRevision: history.revision(),
		isExact:     options.isExact,
	}
	query := url.Values{}
	if options.isExact {
		query.Set("resourceVersion", strconv.FormatInt(list.minRevision, 10))
		query.Set("resourceVersionMatch", "Exact")
	}

	for {
		query.Set("limit", strconv.Itoa(options.pageSize))
		var response blobList
		if err := s.call(http.MethodGet, blobsPath+"?"+query.Encode(), nil, &response); err != nil {
			return err
		}

		page := observedPage{
			revision:       response.Metadata.ResourceVersion,
			remainingCount: response.Metadata.RemainingItemCount,
		}
		for _, item := range response.Items {
			page.objects = append(page.objects, item.version())
		}
		list.pages = append(list.pages, page)

		if response.Metadata.Continue == "" {
			history.recordList(list)
			return nil
		}
		query = url.Values{"continue": {response.Metadata.Continue}}
	}
}
