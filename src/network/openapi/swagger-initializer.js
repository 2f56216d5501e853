// Starts Swagger UI, which by itself treats values as files, and shows a response only once it has ended.

/* global SwaggerUIBundle */

const BYTES = 'application/octet-stream';
const WATCH_SECONDS = 10;

/**
 * Returns a response like `response`, whose body is `text`.
 * @param {Response} response
 * @param {string} text
 */
function withText({ status, statusText, headers }, text) {
  const shown = { ...Object.fromEntries(headers), 'content-type': 'text/plain; charset=utf-8' };
  return new Response(text, { status, statusText, headers: shown });
}

/**
 * Returns the events that a watch sends within WATCH_SECONDS.
 * @param {Response} response
 */
async function collectEvents(response) {
  let text = '';
  const collector = new WritableStream({
    write(chunk) {
      text += chunk;
    },
  });

  const signal = AbortSignal.timeout(WATCH_SECONDS * 1_000);
  await response.body.pipeThrough(new TextDecoderStream()).pipeTo(collector, { signal }).catch(() => {});
  return signal.aborted ? `${text}: this page stops a watch after ${WATCH_SECONDS} seconds; curl does not\n` : text;
}

/**
 * Sends a request, and converts the response to text if it is a watch or a value that is text.
 * @param {string} url
 * @param {RequestInit} options
 */
async function fetchAsText(url, options) {
  // The node recognizes this page by `Referer`, which a proxy's policy could suppress.
  const response = await fetch(url, { ...options, referrerPolicy: 'same-origin' });
  const type = response.headers.get('Content-Type');
  if (type === 'text/event-stream') return withText(response, await collectEvents(response));
  if (type !== BYTES || !response.body || !url.includes('/v1/kv/')) return response;

  const text = new TextDecoder('utf-8', { ignoreBOM: true }).decode(await response.clone().arrayBuffer());
  return /[\0\uFFFD]/.test(text) ? response : withText(response, text);
}

window.onload = async () => {
  const spec = await (await fetch('../openapi.json')).json();
  spec.servers = [{ url: new URL('..', location.href).href.slice(0, -1) }];

  // The node ignores a value's type, so this only selects between a text box and a file.
  const { requestBody } = spec.paths['/v1/kv/{key}'].put;
  requestBody.content = { 'text/plain': { schema: { type: 'string' } }, ...requestBody.content };

  window.ui = SwaggerUIBundle({
    spec,
    dom_id: '#swagger-ui',
    deepLinking: true,
    requestInterceptor: (request) => Object.assign(request, { userFetch: fetchAsText }),
  });
};
