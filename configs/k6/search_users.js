// Searches users by two name prefixes that almost never match, like the original report's load test.
//
//   labkit service            starts a service, and prints its address
//   k6 run -e URL=http://127.0.0.1:8000 -e VUS=1000 -e DURATION_S=300 --summary-export summary.json search_users.js
//   labkit import k6 summary.json
//
// load.js lists what else can be set. SEARCHES: a JSON file with a list of paths, /user/search?first_name=…&last_name=…,
// to choose from.

import { SharedArray } from 'k6/data';
import { ask } from './load.js';

export { options, setup } from './load.js';

const searches = __ENV.SEARCHES && new SharedArray('searches', () => JSON.parse(open(__ENV.SEARCHES)));

function letters(count) {
  return Array.from({ length: count }, () => String.fromCharCode(97 + Math.floor(26 * Math.random()))).join('');
}

function prefix() {
  return letters(1).toUpperCase() + letters(3);
}

export default function () {
  const path = searches
    ? searches[Math.floor(searches.length * Math.random())]
    : `/user/search?first_name=${prefix()}&last_name=${prefix()}`;
  ask(path, 'search-users');
}
