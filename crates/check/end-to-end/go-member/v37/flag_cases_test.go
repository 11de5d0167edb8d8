package member

import (
	"encoding/json"
	"flag"
	"io"
	"os"
	"slices"
	"strings"
	_ "unsafe" // for go:linkname

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"go.etcd.io/etcd/pkg/v3/flags"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
)

// Upstream does not export the roots of its commands.

//go:linkname etcdctlCommand go.etcd.io/etcd/etcdctl/v3/ctlv3.rootCmd
var etcdctlCommand *cobra.Command

//go:linkname etcdCommand go.etcd.io/etcd/server/v3/etcdmain.rootCmd
var etcdCommand *cobra.Command

// flagCase is one way to give a flag, and what upstream's parser makes of it.
type flagCase struct {
	// The command, with the other flags that it requires.
	Command []string `json:"command"`
	Flag    string   `json:"flag"`
	// One value for each time that the flag is on the command line.
	Values []string `json:"values"`
	// The value of the flag's environment variable, or nil if it is not set.
	Variable *string `json:"variable"`
	// The single value that has the same effect, or nil if upstream rejects the case.
	Result *string `json:"result"`
}

// serverValuePairs are tried on each of the server's flags that accepts both values.
var serverValuePairs = [][2]string{
	{"true", "false"},
	{"false", "true"},
	{"1", "2"},
	{"1s", "2s"},
	{"a,b", "c"},
	{"http://a:1,http://b:2", "http://c:3"},
	{"*", "http://c:3"},
	{"http://c:3", "*"},
	{"InitialCorruptCheck=true", "CompactHashCheck=true"},
	{"InitialCorruptCheck=true,CompactHashCheck=true", "CompactHashCheck=false"},
	{"InitialCorruptCheck=false", "AllAlpha=true"},
	{"AllAlpha=true", "InitialCorruptCheck=false"},
	{"AllAlpha=true", "AllAlpha=false"},
}

// toolValuePairs has two values for each type of flag. Other types are numbers.
var toolValuePairs = map[string][2]string{
	"bool":        {"true", "false"},
	"duration":    {"1s", "2s"},
	"string":      {"a", "b"},
	"stringSlice": {"a,b", "c"},
}

// valuePatterns select the values of a case from a pair. -1 stands for an empty value.
var valuePatterns = [][]int{{0, 1}, {1, 0}, {-1}, {0, -1}, {-1, 0}}

func selectValues(pair [2]string, pattern []int) []string {
	values := make([]string, len(pattern))
	for position, index := range pattern {
		if index >= 0 {
			values[position] = pair[index]
		}
	}
	return values
}

func printCase(flagCase flagCase) {
	if err := json.NewEncoder(os.Stdout).Encode(flagCase); err != nil {
		panic(err)
	}
}

// printServerFlagCases prints every flag of the server repeated, empty, and also in the environment.
func printServerFlagCases() {
	newServerFlags().VisitAll(func(definition *flag.Flag) {
		run := func(values []string, variable *string) {
			result := parseServerFlag(definition.Name, values, variable)
			printCase(flagCase{[]string{"etcd"}, definition.Name, values, variable, result})
		}
		accepts := func(value string) bool {
			return parseServerFlag(definition.Name, []string{value}, nil) != nil
		}

		empty := ""
		run([]string{}, &empty)
		for _, pair := range serverValuePairs {
			isForGates := strings.Contains(pair[0], "=")
			if isForGates != (definition.Name == "feature-gates") || !accepts(pair[0]) || !accepts(pair[1]) {
				continue
			}
			for _, pattern := range valuePatterns {
				run(selectValues(pair, pattern), nil)
			}
			run([]string{}, &pair[0])
			run(pair[:1], &pair[1])
			run(pair[:1], &empty)
		}
	})
}

func newServerFlags() *flag.FlagSet {
	flagSet := flag.NewFlagSet("etcd", flag.ContinueOnError)
	flagSet.SetOutput(io.Discard)
	embed.NewConfig().AddFlags(flagSet)
	return flagSet
}

// parseServerFlag returns the resulting value of a flag, or nil if the server would exit.
func parseServerFlag(name string, values []string, variable *string) (result *string) {
	if variable != nil {
		os.Setenv(flags.FlagToEnv("ETCD", name), *variable)
		defer os.Unsetenv(flags.FlagToEnv("ETCD", name))
	}
	flagSet := newServerFlags()
	for _, value := range values {
		if flagSet.Parse([]string{"--" + name + "=" + value}) != nil {
			return nil
		}
	}

	// A conflict with the environment is logged as fatal.
	defer func() { _ = recover() }()
	logger := zap.NewNop().WithOptions(zap.WithFatalHook(zapcore.WriteThenPanic))
	if flags.SetFlagsFromEnv(logger, "ETCD", flagSet) != nil {
		return nil
	}

	value := flagSet.Lookup(name).Value
	text := value.String()
	if _, isURLList := value.(*flags.UniqueURLs); isURLList {
		// An empty value is printed, but has no effect. A wildcard makes the others irrelevant.
		text = strings.TrimPrefix(text, ",")
		if slices.Contains(strings.Split(text, ","), "*") {
			text = "*"
		}
	}
	return &text
}

// printToolFlagCases prints one case for every flag of every command. These flags cannot be reset,
// so each pattern needs its own process.
func printToolFlagCases(pattern []int) {
	visited := map[*pflag.Flag]bool{}
	var visitCommand func(command *cobra.Command)
	visitCommand = func(command *cobra.Command) {
		for _, subcommand := range command.Commands() {
			visitCommand(subcommand)
		}
		// A group does nothing by itself, and Mainstay's `completion` is a group.
		if command.HasSubCommands() || command.Name() == "completion" {
			return
		}

		command.Flags().AddFlagSet(command.InheritedFlags())
		command.Flags().VisitAll(func(definition *pflag.Flag) {
			if !visited[definition] {
				visited[definition] = true
				printCase(runToolFlagCase(command, definition, pattern))
			}
		})
	}

	for _, root := range []*cobra.Command{etcdCommand, etcdctlCommand, newEtcdutlCommand()} {
		visitCommand(root)
	}
}

func runToolFlagCase(command *cobra.Command, definition *pflag.Flag, pattern []int) flagCase {
	args := strings.Fields(command.CommandPath())
	command.Flags().VisitAll(func(other *pflag.Flag) {
		if other != definition && other.Annotations[cobra.BashCompOneRequiredFlag] != nil {
			args = append(args, "--"+other.Name+"=1")
		}
	})
	pair, isListed := toolValuePairs[definition.Value.Type()]
	if !isListed {
		pair = [2]string{"1", "2"}
	}

	flagCase := flagCase{Command: args, Flag: definition.Name, Values: selectValues(pair, pattern)}
	for _, value := range flagCase.Values {
		if definition.Value.Set(value) != nil {
			return flagCase
		}
	}
	text := definition.Value.String()
	if list, isList := definition.Value.(pflag.SliceValue); isList {
		text = strings.Join(list.GetSlice(), ",")
	}
	flagCase.Result = &text
	return flagCase
}
