// Runs npm's `oidc-provider` for the tests; see tests/nodes/oidc/provider.rs.
//
// Usage: node oidc-provider.mjs PACKAGE_DIRECTORY
// Each line on stdin is a JSON array of a command's name and its arguments, and gets one line of JSON on stdout in
// reply. The first command must be `start`. The process exits when stdin is closed.

import { generateKeyPairSync, randomUUID } from 'node:crypto';
import { once } from 'node:events';
import http from 'node:http';
import https from 'node:https';
import { createInterface } from 'node:readline';
import { text } from 'node:stream/consumers';
import { setTimeout as delay } from 'node:timers/promises';

// The package prints notices to stdout, which is reserved for replies.
console.info = console.log = console.error;
const { default: Provider } = await import(`${process.argv[2]}/lib/index.js`);

const DAY = 86_400;
const SLOW_RESPONSE_MS = 300;

const counters = { logins: 0, refreshes: 0, rejected: 0, backchannelLogouts: 0, stalled: 0 };
const accounts = new Map();
const stalledSockets = new Set();
let provider, server, address;
let mode = 'Up';
let tokenLifetime = 3_600;

const page = (title, body) =>
  `<!doctype html><title>${title}</title><link rel="icon" href="data:,"><h1>${title}</h1>${body}`;

function findAccount(_, accountId) {
  const claims = (use) => ({
    sub: accountId,
    email: `${accountId}@example.com`,
    email_verified: true,
    groups: accounts.get(accountId),
    ...(use === 'userinfo' && { nickname: accountId }),
  });
  return accounts.has(accountId) ? { accountId, claims } : undefined;
}

// Grants all requested scopes, so that there is no consent page.
async function loadExistingGrant({ oidc }) {
  const { clientId } = oidc.client;
  const id = oidc.session.grantIdFor(clientId);
  const grant =
    (id && (await provider.Grant.find(id))) || new provider.Grant({ clientId, accountId: oidc.session.accountId });
  grant.addOIDCScope(oidc.params.scope);
  await grant.save();
  return grant;
}

const configuration = (clients) => ({
  clients,
  findAccount,
  loadExistingGrant,
  jwks: { keys: [generateKeyPairSync('rsa', { modulusLength: 2048 }).privateKey.export({ format: 'jwk' })] },
  cookies: { keys: [randomUUID()], long: { sameSite: 'lax' } },
  claims: { openid: ['sub'], email: ['email', 'email_verified'], profile: ['nickname'], groups: ['groups'] },
  conformIdTokenClaims: false,
  // The package's default sends no back-channel logout to a loopback address, where the tests' nodes listen.
  fetch: (url, options) => fetch(url, { ...options, dispatcher: undefined }),
  pkce: { required: () => true },
  issueRefreshToken: (_, client) => client.grantTypeAllowed('refresh_token'),
  // A refresh token that is used twice revokes its whole grant.
  rotateRefreshToken: true,
  ttl: { AccessToken: () => tokenLifetime, IdToken: 3_600, RefreshToken: DAY, Grant: DAY, Session: DAY, Interaction: DAY },
  // The package's own pages load fonts from the internet.
  renderError: (ctx, error) => {
    ctx.type = 'text';
    ctx.body = JSON.stringify(error);
  },
  features: {
    devInteractions: { enabled: false },
    backchannelLogout: { enabled: true },
    rpInitiatedLogout: {
      logoutSource: (ctx, form) => {
        const button = '<button id="logout" form="op.logoutForm" name="logout" value="yes">Sign out</button>';
        ctx.body = page('Provider logout', form + button);
      },
      postLogoutSuccessSource: (ctx) => {
        ctx.body = page('Signed out at the provider', '');
      },
    },
  },
});

// Serves the login form, which needs no password. An unknown user gets `access_denied`.
async function serveLoginForm(ctx, next) {
  if (!ctx.path.startsWith('/interaction/')) return next();
  if (ctx.method === 'GET') {
    const fields = '<input id="user" name="user"><button id="login">Sign in</button>';
    ctx.body = page('Provider login', `<form method="post">${fields}</form>`);
    return;
  }
  const accountId = new URLSearchParams(await text(ctx.req)).get('user');
  const result = accounts.has(accountId) ? { login: { accountId }, consent: {} } : { error: 'access_denied' };
  ctx.status = 303;
  ctx.redirect(await provider.interactionResult(ctx.req, ctx.res, result));
}

function stall(ctx) {
  counters.stalled += 1;
  stalledSockets.add(ctx.socket);
  ctx.respond = false;
}

async function injectFaults(ctx, next) {
  if (mode === 'Hanging') return stall(ctx);
  if (mode === 'Failing') {
    ctx.status = 503;
    return;
  }
  if (mode === 'DenyingUserInfo' && ctx.path === '/me') {
    ctx.status = 403;
    return;
  }
  await next();
  if (ctx.path === '/token' && mode === 'SlowTokens') await delay(SLOW_RESPONSE_MS);
  if (ctx.path === '/token' && mode === 'LosingTokens') stall(ctx);
}

const listen = () => once(server.listen(address), 'listening');

const commands = {
  async start({ issuer, host, port, pem, clients }) {
    provider = new Provider(issuer, configuration(clients));
    provider.use(injectFaults);
    provider.use(serveLoginForm);
    provider.on('grant.success', ({ oidc }) => {
      counters[oidc.params.grant_type === 'refresh_token' ? 'refreshes' : 'logins'] += 1;
    });
    provider.on('grant.error', (_, error) => {
      counters.rejected += 1;
      console.error(`oidc-provider rejected a token request: ${error.error_detail ?? error.message}`);
    });
    provider.on('backchannel.success', () => (counters.backchannelLogouts += 1));
    for (const event of ['backchannel.error', 'server_error']) {
      provider.on(event, (_, error) => console.error(`oidc-provider ${event}: ${error.message}`));
    }
    server = (pem ? https : http).createServer(pem ? { cert: pem, key: pem } : {}, provider.callback());
    address = { host, port };
    await listen();
  },

  async setMode(newMode) {
    mode = newMode;
    stalledSockets.forEach((socket) => socket.destroy());
    stalledSockets.clear();
    if (mode === 'Down') {
      server.close();
      server.closeAllConnections();
    } else if (!server.listening) {
      await listen();
    }
  },

  setAccount: (name, groups) => void accounts.set(name, groups),
  deleteAccount: (name) => void accounts.delete(name),
  setTokenLifetime: (seconds) => void (tokenLifetime = seconds),
  counters: () => counters,

  async logoutToken(clientId, sub) {
    const token = new provider.IdToken({ sub }, { client: await provider.Client.find(clientId) });
    token.mask = { sub: null };
    token.set('events', { 'http://schemas.openid.net/event/backchannel-logout': {} });
    token.set('jti', randomUUID());
    return token.issue({ use: 'logout' });
  },
};

for await (const line of createInterface({ input: process.stdin })) {
  const [name, ...parameters] = JSON.parse(line);
  process.stdout.write(`${JSON.stringify((await commands[name](...parameters)) ?? null)}\n`);
}
process.exit();
