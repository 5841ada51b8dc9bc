#!/usr/bin/env bash
# Opens every kind of page in headless Chromium, at desktop and phone widths, in light and dark. browser.py lists what is
# checked. NEUROSHARD_SHOTS names a directory in which to keep the screenshots. It also renders SVG files with librsvg.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/requirements.sh

tests=$(test_program cli)
if require librsvg; then
  ignored_test "$tests" report::pictures_keep_their_colors_outside_a_browser
fi
require chromium || exit 0
ignored_test "$tests" report::a_browser_shows_and_refreshes_each_kind_of_page
tests=$(test_program federation)
ignored_test "$tests" demo::dashboard::shows_a_running_node_and_notices_when_it_dies
