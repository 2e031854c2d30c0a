// Fetch documents from the dashboard's server. service.py lists them.

const FETCH_TIMEOUT_MS = 60_000;

/** The word by which commands name this page's job, once it is known. */
let jobArgument = "JOB";

export function setJobArgument(argument) {
  jobArgument = argument;
}

/** Return a command about this page's job, in backticks. */
export function formatCommand(name) {
  return `\`peer-runtime ${name} ${jobArgument}\``;
}

/**
 * Return `{data, age_s, problem}`: the job's last answer or null, its age, and why it could not be
 * renewed. This never throws. The path is relative, so the request carries the page's token.
 */
export async function fetchDocument(path, query = null) {
  const url = query === null ? path : `${path}?${new URLSearchParams(query)}`;
  let problem;
  try {
    const response = await fetch(url, { signal: AbortSignal.timeout(FETCH_TIMEOUT_MS) });
    if (response.ok) {
      return await response.json();
    }
    problem = (await response.text()).trim();
  } catch {
    problem = `The dashboard's server does not answer. ${formatCommand("dashboard")} starts one.`;
  }
  return { data: null, age_s: 0, problem };
}

/** Call `refresh` again and again. A tab that nobody sees asks nothing. */
export async function repeatWhileVisible(refresh, pauseSeconds) {
  for (;;) {
    await waitUntilVisible();
    await refresh().catch(reportError);
    await sleep(pauseSeconds);
  }
}

export function sleep(seconds) {
  return new Promise((resolve) => setTimeout(resolve, seconds * 1000));
}

async function waitUntilVisible() {
  while (document.hidden) {
    await new Promise((resolve) => {
      document.addEventListener("visibilitychange", resolve, { once: true });
    });
  }
}
