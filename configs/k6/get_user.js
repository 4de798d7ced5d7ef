// Fetches random users by id, like the original report's load test: 1,000 virtual users for five minutes.
//
//   labkit service            starts a service, and prints its address
//   k6 run -e URL=http://127.0.0.1:8000 -e VUS=1000 -e DURATION_S=300 --summary-export summary.json get_user.js
//   labkit import k6 summary.json
//
// USERS (default 1000000) and SEED (default 20230604) describe the dataset. load.js lists the other variables.

import crypto from 'k6/crypto';
import { ask, setting } from './load.js';

export { options, setup } from './load.js';

const [users, seed] = [setting('USERS', 1000000), setting('SEED', 20230604)];

export default function () {
  // The id of user number i is the md5 of `seed:i`, read as a uuid.
  const digits = crypto.md5(`${seed}:${Math.floor(users * Math.random())}`, 'hex');
  const id = [digits.slice(0, 8), digits.slice(8, 12), digits.slice(12, 16), digits.slice(16, 20), digits.slice(20)];
  ask(`/user/get/${id.join('-')}`, 'get-user');
}
