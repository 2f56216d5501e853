// A cluster's content, made up: objects of Kubernetes, settings and services with their history, locks, users.

import { sleep } from './cluster.mjs';

const json = (value) => JSON.stringify(value);

const pod = (namespace, name, app, image, ip, phase = 'Running') => [`/registry/pods/${namespace}/${name}`, json({
  apiVersion: 'v1', kind: 'Pod', metadata: { name, namespace, labels: { app } },
  spec: { nodeName: `worker-${ip.at(-1)}`, containers: [{ name: app, image, ports: [{ containerPort: 8080 }] }] },
  status: { phase, podIP: ip },
})];

const deployment = (namespace, name, replicas) => [`/registry/deployments/${namespace}/${name}`, json({
  apiVersion: 'apps/v1', kind: 'Deployment', metadata: { name, namespace }, spec: { replicas }, status: { readyReplicas: replicas },
})];

const production = ({ release, timeout, currency }) => `# Checkout in production
release: ${release}
replicas: 6
payment:
  provider: acme-pay
  timeout: ${timeout}
  retries: 3
currencies:
  - EUR
  - USD
${currency ? `  - ${currency}\n` : ''}features:
  express: true
  vouchers: false
`;

// KEYS are written in this order, so that some have a history.
const KEYS = [
  pod('checkout', 'cart-7c9f8d6b5-k2x4p', 'cart', 'shop/cart:4.2.0', '10.1.4.17'),
  pod('checkout', 'cart-7c9f8d6b5-zq8wd', 'cart', 'shop/cart:4.2.0', '10.1.5.22'),
  pod('checkout', 'payment-5d8c7f9b4-m6r7t', 'payment', 'shop/payment:2.9.1', '10.1.4.31'),
  pod('search', 'index-0', 'index', 'shop/index:1.18.3', '10.1.6.8'),
  pod('search', 'index-1', 'index', 'shop/index:1.18.3', '10.1.7.9'),
  deployment('checkout', 'cart', 2),
  deployment('checkout', 'payment', 1),
  ['/registry/namespaces/checkout', json({ apiVersion: 'v1', kind: 'Namespace', metadata: { name: 'checkout' } })],
  ['/registry/namespaces/search', json({ apiVersion: 'v1', kind: 'Namespace', metadata: { name: 'search' } })],
  ['config/checkout/production.yaml', production({ release: '4.1.7', timeout: '5s' })],
  ['config/checkout/staging.yaml', production({ release: '4.3.0-rc.1', timeout: '2s', currency: 'CHF' })],
  ['config/search/production.yaml', 'release: 1.18.3\nshards: 12\nlanguages: [en, de, fr]\n'],
  ['config/checkout/production.yaml', production({ release: '4.2.0', timeout: '5s' })],
  ['config/flags', json({ banner: false, checkout: { express: true, share: 0.25 }, limits: [10, 50, 250], owner: 'web' })],
  ['config/checkout/production.yaml', production({ release: '4.2.0', timeout: '2s', currency: 'CHF' })],
  ['config/flags', json({ banner: true, checkout: { express: true, share: 0.5 }, limits: [10, 50, 250], owner: 'web' })],
  ['sessions/last-cleanup', '2026-02-11T04:00:07Z'],
];

const SERVICES = ['cart', 'payment', 'index'];

// RIVALS want these, the first of each has it.
const RIVALS = {
  'locks/nightly-report': ['batch-1, pid 4127', ''],
  'elections/scheduler': ['scheduler-a', 'scheduler-b', 'scheduler-c'],
};

const USERS = {
  root: ['tall-ships-sail', 'root'],
  anna: ['quiet-harbour', 'checkout', 'viewer'],
  deploy: ['red-lighthouse', 'checkout'],
};
const ROLES = {
  checkout: [['READWRITE', 'config/checkout/'], ['READ', '/registry/']],
  viewer: [['READ', 'config/']],
};

// WORDS are all that a page can show of this.
export const WORDS = json([KEYS, 'services', SERVICES, RIVALS, Object.keys(USERS), ROLES]);

export const LOGIN = ['root', USERS.root[0]];

// fill writes all but the users, with a pause before each key, as nodes note times by the second.
export async function fill(cluster, pause = 0) {
  for (const [key, value] of KEYS) {
    await sleep(pause);
    await cluster.put(key, value);
  }
  for (const [at, name] of SERVICES.entries()) {
    const lease = await cluster.lease(600);
    await cluster.put(`services/${name}/10.1.4.${17 + at}:8080`, json({ since: '2026-02-10', weight: 100 }), `?lease=${lease}`);
  }
  for (const [name, says] of Object.entries(RIVALS)) {
    for (const one of says) {
      const lease = await cluster.lease(120);
      await cluster.put(`${name}/${lease.toString(16)}`, one, `?lease=${lease}`);
    }
  }
}

export const administer = (cluster) => cluster.administer(USERS, ROLES);

// SCREENS are the places at which each screen has something to show, and words that are there then.
export const SCREENS = {
  cluster: ['#/cluster', 'The cluster is healthy', '1 can fail without an outage.', 'p99', 'follower'],
  keys: ['#/keys/config/flags', 'checkout/', 'JSON', '"banner": true'],
  history: ['#/history/config/checkout/production.yaml', 'timeout: 2s', 'timeout: 5s', 'CHF'],
  live: ['#/live', 'Live from node', 'sessions/last-cleanup'],
  leases: ['#/leases', 'locks/nightly-report', 'batch-1, pid 4127', 'elections/scheduler', 'scheduler-a', 'services/cart/'],
  users: ['#/users', 'anna', 'Every caller has to log in', 'keys that begin with config/checkout/'],
  backups: ['#/backups', 'can be restored', 'kvorum restore --from'],
  load: ['#/load', '/registry/pods/', 'config/checkout/'],
};
