// The server's API: returns the state after a list of actions, for a given seed.

/** The server refused the request, and says why. */
export class Refusal extends Error {
  constructor(problem) {
    super(problem.detail ?? problem.title ?? "the server refused");
    this.problem = problem;
  }
}

export async function ask(question) {
  const answer = await fetch("api/state", {
    method: "POST",
    headers: { "content-type": "application/json" },
    body: JSON.stringify(question),
  });
  const body = await answer.json();
  if (!answer.ok) throw new Refusal(body);
  return body;
}
