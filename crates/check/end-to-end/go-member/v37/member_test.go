// The test binary of this package is upstream's etcd, etcdctl or etcdutl, depending on the name
// under which it runs. The Rust tests get it from require_upstream_binary in mainstay-testing.
package member

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"testing"
	"time"

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/etcdctl/v3/ctlv3"
	"go.etcd.io/etcd/etcdutl/v3/etcdutl"
	"go.etcd.io/etcd/pkg/v3/cobrautl"
	"go.etcd.io/etcd/server/v3/etcdmain"
)

func TestMain(*testing.M) {
	switch filepath.Base(os.Args[0]) {
	case "etcdctl":
		ctlv3.MustStart()
	case "etcdutl":
		if err := newEtcdutlCommand().Execute(); err != nil {
			cobrautl.ExitWithError(cobrautl.ExitError, err)
		}
	case "etcd-flags":
		printServerFlags()
	case "etcd-flag-cases":
		if pattern, err := strconv.Atoi(os.Args[1]); err == nil {
			printToolFlagCases(valuePatterns[pattern])
		} else {
			printServerFlagCases()
		}
	default:
		// Importing etcdctl enables abbreviated commands, which the server does not accept.
		cobra.EnablePrefixMatching = false
		etcdmain.Main(os.Args)
	}
}

// newEtcdutlCommand returns etcdutl's commands. Upstream exports them, but not their parent, so the
// help text and the two global flags are not upstream's own.
func newEtcdutlCommand() *cobra.Command {
	parent := &cobra.Command{Use: "etcdutl"}
	parent.AddCommand(etcdutl.NewDefragCommand())
	parent.AddCommand(etcdutl.NewHashKVCommand())
	parent.AddCommand(etcdutl.NewMigrateCommand())
	parent.AddCommand(etcdutl.NewSnapshotCommand())
	parent.AddCommand(etcdutl.NewVersionCommand())
	parent.AddCommand(etcdutl.NewCompletionCommand())

	flags := parent.PersistentFlags()
	flags.StringVarP(&etcdutl.OutputFormat, "write-out", "w", "simple", "output format")
	flags.DurationVar(&etcdutl.FlockTimeout, "timeout", 10*time.Second, "lock timeout")
	return parent
}

// printServerFlags prints the flags that the server defines, in the format of `etcd --help`. That
// help is written by hand, so it omits some flags and misstates some defaults.
func printServerFlags() {
	newServerFlags().VisitAll(func(definition *flag.Flag) {
		fmt.Printf("  --%s '%s'\n", definition.Name, definition.DefValue)
	})
}
