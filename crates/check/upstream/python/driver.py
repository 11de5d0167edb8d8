"""Runs the unittest modules of a published package with the flags and output of a Go test binary.

usage: driver.py MODULE[,MODULE]... GO_TEST_FLAG...

Each test class is a test, and its methods are subtests.
"""

import re
import sys
import unittest

# Go starts its own lines with this character if it is given -test.v=test2json.
MARKER = "\x16"


def flatten(suite):
    for test in suite:
        if isinstance(test, unittest.TestSuite):
            yield from flatten(test)
        else:
            yield test


def load_tests_by_class(module_names):
    loader = unittest.TestLoader()
    tests_by_class = {}
    for test in flatten(loader.loadTestsFromNames(module_names)):
        tests_by_class.setdefault(type(test).__name__, []).append(test)
    if loader.errors:
        sys.exit("\n".join(loader.errors))
    return tests_by_class


def run_test(test):
    """Returns PASS, FAIL or SKIP."""
    result = unittest.TestResult()
    unittest.TestSuite([test]).run(result)
    for _, text in result.errors + result.failures + result.skipped:
        print(text)
    if not result.wasSuccessful():
        return "FAIL"
    return "SKIP" if result.skipped else "PASS"


def run_class(class_name, tests):
    """Returns whether no test has failed."""
    class_outcome = "PASS"
    for test in tests:
        outcome = run_test(test)
        method_name = test.id().rsplit(".", 1)[1]
        print(f"{MARKER}--- {outcome}: {class_name}/{method_name}", flush=True)
        if outcome == "FAIL":
            class_outcome = "FAIL"

    print(f"{MARKER}--- {class_outcome}: {class_name}")
    return class_outcome == "PASS"


def main():
    tests_by_class = load_tests_by_class(sys.argv[1].split(","))
    flags = dict(flag.split("=", 1) for flag in sys.argv[2:])
    if "-test.list" in flags:
        print("\n".join(tests_by_class))
        return

    has_passed = True
    for class_name, tests in tests_by_class.items():
        if re.search(flags["-test.run"], class_name):
            has_passed &= run_class(class_name, tests)
    print(MARKER + ("PASS" if has_passed else "FAIL"))
    sys.exit(0 if has_passed else 1)


if __name__ == "__main__":
    main()
