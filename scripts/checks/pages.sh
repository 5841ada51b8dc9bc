#!/usr/bin/env bash
# Opens every kind of page in headless Chromium, at desktop and phone widths, in light and dark. browser.py lists what is
# checked. NEUROSHARD_SHOTS names a directory in which to keep the screenshots.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/requirements.sh

require chromium || exit 0
tests=$(test_program cli)
ignored_test "$tests" report::a_browser_shows_and_refreshes_each_kind_of_page
tests=$(test_program federation)
ignored_test "$tests" demo::dashboard::shows_a_running_node_and_notices_when_it_dies
