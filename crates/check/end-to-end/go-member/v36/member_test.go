// The test binary of this package is an upstream etcd server, and accepts etcd's flags. The
// mixed-cluster tests run it; see src/etcd_kind.rs.
package member

import (
	"os"
	"testing"

	"go.etcd.io/etcd/server/v3/etcdmain"
)

func TestMain(*testing.M) { etcdmain.Main(os.Args) }
