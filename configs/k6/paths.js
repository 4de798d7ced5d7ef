// Any workload: each request is one of a list of paths. labkit writes the list, so that k6 sends the same requests as labkit's load generator.
//
// PATHS: a JSON file with the list. WORKLOAD: the name of the requests. load.js lists what else can be set.

import { SharedArray } from 'k6/data';
import { ask } from './load.js';

export { options, setup } from './load.js';

const paths = new SharedArray('paths', () => JSON.parse(open(__ENV.PATHS)));

export default function () {
  ask(paths[Math.floor(paths.length * Math.random())], __ENV.WORKLOAD || 'paths');
}
