// Sample data: Kubernetes objects, configuration with history, services, locks and users.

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

// Written in this order, so that some keys have a history.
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

// The first contender holds the lock or is the leader.
const CONTENDERS = {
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

export const CLUSTER_NAME = 'prod';

// All text from the sample data that a page can show.
export const WORDS = json([CLUSTER_NAME, KEYS, 'services', SERVICES, CONTENDERS, Object.keys(USERS), ROLES]);

export const LOGIN = ['root', USERS.root[0]];

// Writes everything but the users. `delayMs` spaces out the keys, because nodes record revision times by the second.
export async function fill(cluster, delayMs = 0) {
  for (const [key, value] of KEYS) {
    await sleep(delayMs);
    await cluster.put(key, value);
  }
  for (const [at, name] of SERVICES.entries()) {
    const lease = await cluster.lease(600);
    await cluster.put(`services/${name}/10.1.4.${17 + at}:8080`, json({ since: '2026-02-10', weight: 100 }), `?lease=${lease}`);
  }
  for (const [name, values] of Object.entries(CONTENDERS)) {
    for (const one of values) {
      const lease = await cluster.lease(600);
      await cluster.put(`${name}/${lease.toString(16)}`, one, `?lease=${lease}`);
    }
  }
}

export const enableAuth = (cluster) => cluster.enableAuth(USERS, ROLES);

// For each screen, a URL with sample content and the texts expected there.
export const SCREENS = {
  cluster: ['#/cluster', 'The cluster is healthy', '1 can fail without an outage.', 'p99', 'follower'],
  keys: ['#/keys/config/flags', 'checkout/', 'JSON', '"banner": true'],
  history: ['#/history/config/checkout/production.yaml', 'timeout: 2s', 'timeout: 5s', 'CHF'],
  live: ['#/live', 'Live from node', 'sessions/last-cleanup'],
  leases: ['#/leases', 'locks/nightly-report', 'batch-1, pid 4127', 'elections/scheduler', 'scheduler-a', 'services/cart/'],
  users: ['#/users', 'anna', 'Authentication is enabled', 'keys with the prefix config/checkout/'],
  backups: ['#/backups', 'can be restored', 'kvorum restore --from'],
  load: ['#/load', '/registry/pods/', 'config/checkout/', 'Slow requests'],
};
