/** Commands refuse large replies once their process has a gigabyte. A shared worker can have that much, depending on which files it ran before. */
process.memoryUsage.rss = () => 2 ** 28
