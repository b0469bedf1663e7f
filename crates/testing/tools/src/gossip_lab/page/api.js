// The server's API: returns the state after a list of actions, for a given seed.

/** The server refused the request, and says why. */
export class Refusal extends Error {
  constructor(problem) {
    super(problem.detail ?? problem.title ?? "the server refused");
    this.problem = problem;
  }
}

export async function ask(question) {
  const response = await fetch("api/state", {
    method: "POST",
    headers: { "content-type": "application/json" },
    body: JSON.stringify(question),
  });
  const body = await response.json();
  if (!response.ok) throw new Refusal(body);
  return body;
}
