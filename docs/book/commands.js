// Sets commands apart from their output, and lets the copy button take only the commands.
for (const block of document.querySelectorAll("code.language-console")) {
  const span = (className, textContent) =>
    Object.assign(document.createElement("span"), { className, textContent });
  const commands = [];
  const parts = block.textContent.trimEnd().split("\n").flatMap((line) => {
    if (!/^[$>] /.test(line)) return [span("output", `${line}\n`)];
    commands.push(`${line.slice(2)}\n`);
    return [span("prompt", line.slice(0, 2)), span("command", commands.at(-1))];
  });
  block.replaceChildren(...parts);
  // mdBook's button selects the whole block, and then fires this event.
  block.parentElement.querySelector(".clip-button")?.addEventListener("click", () => {
    const copy = (event) => {
      event.clipboardData.setData("text/plain", commands.join(""));
      event.preventDefault();
    };
    document.addEventListener("copy", copy, { once: true });
  });
}
