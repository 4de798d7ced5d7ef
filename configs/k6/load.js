// Shared by the other scripts: a closed loop, in which each user waits for a response and then sends the next request.
//
//   URL         the address of the service, http://127.0.0.1:8000 unless given
//   VUS         virtual users, 1000
//   DURATION_S  seconds that are measured, 300
//   WARMUP_S    seconds of warm-up; the summary then has every metric for {phase:measured} too
//   THINK_S     seconds that a user thinks before the next request, 0
//   TIMEOUT_S   seconds that a user waits for a response, 30

import { check, sleep } from 'k6';
import exec from 'k6/execution';
import http from 'k6/http';

export function setting(name, otherwise) {
  const value = Number(__ENV[name] || otherwise);
  if (!(value >= 0)) {
    throw new Error(`${name} is ${__ENV[name]}: it must be a number, 0 or more`);
  }
  return value;
}

const url = (__ENV.URL || 'http://127.0.0.1:8000').replace(/\/+$/, '');
const [warmupS, thinkS, timeoutS] = [setting('WARMUP_S', 0), setting('THINK_S', 0), setting('TIMEOUT_S', 30)];

export const options = {
  scenarios: {
    users: {
      executor: 'constant-vus',
      vus: setting('VUS', 1000),
      duration: `${warmupS + setting('DURATION_S', 300)}s`,
      gracefulStop: `${timeoutS}s`,
    },
  },
  summaryTrendStats: ['avg', 'min', 'med', 'max', 'p(90)', 'p(95)', 'p(99)'],
  // k6 reports metrics by tag only if the tag has a threshold. These thresholds always pass.
  thresholds: __ENV.WARMUP_S === undefined ? {} : {
    'http_reqs{phase:measured}': ['count>=0'],
    'http_req_failed{phase:measured}': ['rate>=0'],
    'http_req_duration{phase:measured}': ['max>=0'],
    'http_req_duration{phase:measured,expected_response:true}': ['max>=0'],
    'iteration_duration{phase:measured}': ['max>=0'],
  },
};

http.setResponseCallback(http.expectedStatuses(200));

export function setup() {
  console.log(`the users begin to ask ${url}`);
}

let measured = false; // each user has a copy of this module

export function ask(path, name) {
  if (!measured && Date.now() >= exec.scenario.startTime + 1000 * warmupS) {
    exec.vu.metrics.tags.phase = 'measured';
    measured = true;
  }
  // Give all requests one name, or k6 would keep metrics for each URL.
  const response = http.get(url + path, { tags: { name }, timeout: 1000 * timeoutS });
  check(response, { 'status was 200': (r) => r.status === 200 });
  if (thinkS) {
    sleep(thinkS);
  }
}
