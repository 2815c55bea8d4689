// Splits the text of PTX into functions, statements and words.
#pragma once

#include <cstring>
#include <string_view>

#include "memory.hpp"

namespace ptx {

using Words = std::vector<std::string>;

inline bool starts(std::string_view text, std::string_view with) {
  return text.substr(0, with.size()) == with;
}

inline Words split(std::string_view text, const char* separators = " \t\r\n,|+=()[]{}") {
  Words words;
  for (std::size_t at = 0; (at = text.find_first_not_of(separators, at)) != text.npos;) {
    at += words.emplace_back(text.substr(at, text.find_first_of(separators, at) - at)).size();
  }
  return words;
}

// Remove and return the next brace, label or statement. The head of a function ends at its brace.
inline std::string_view take_statement(std::string_view& text) {
  text.remove_prefix(std::min(text.size(), text.find_first_not_of(" \t\r\n;")));
  if (text.empty()) return text;
  std::size_t end = text.find_first_of(" \t\r\n;:.");
  if (text[0] == '{' || text[0] == '}') {
    end = 1;
  } else if (end != text.npos && text[end] == ':') {
    ++end;
  } else if (end = text.find_first_of(";{="); text[0] != '.' || text.at(end) == '=') {
    end = text.find(';');
  }
  const std::string_view statement = text.substr(0, end);
  text.remove_prefix(statement.size());
  return statement;
}

// The bytes of a type such as "u32"; 0 for any other word.
inline unsigned bytes_of(const std::string& type) {
  const bool is_type = std::strchr("busf", type[0]) && std::isdigit(type[1]);
  return is_type ? std::stoi(type.substr(1)) / 8 : 0;
}

// Such as ".global .align 4 .b8 name[2] = {1, 2}".
struct Declaration {
  explicit Declaration(std::string_view text) {
    const Words words = split(text.substr(0, text.find('=')));
    for (const std::string& word : words) {
      if (word[0] == '.') {
        directives.insert(word), item = std::max(item, bytes_of(word.substr(1)));
      } else if (!std::isdigit(word[0])) {
        name = word;
      } else if (!name.empty()) {
        count *= std::stoul(word);
      }
    }
    if (text.find('=') != text.npos) values = split(text.substr(text.find('=')), " \t\n,={}");
  }

  std::string name;
  std::set<std::string> directives;
  unsigned item = 0;  // in bytes
  Word count = 1;
  Words values;
};

struct Function {
  bool is_kernel = false;
  std::vector<Declaration> parameters;  // the result comes first
  std::string_view body;
};

class Source {
 public:
  explicit Source(std::string_view ptx) {
    for (const std::string& line : split(ptx, "\n")) {
      if (!is_remark(line)) text_.append(line, 0, line.find("//")).push_back('\n');
    }
    for (std::string_view rest = text_, one; !(one = take_statement(rest)).empty();) {
      if (starts(rest, "{")) {
        define(one, take_block(rest));
      } else if (one.find(".func") == one.npos) {
        const Declaration variable(one);
        variables.emplace(variable.name, variable);
      }
    }
  }
  Source(const Source&) = delete;

  std::map<std::string, Function> functions;
  std::map<std::string, Declaration> variables;

 private:
  // These directives end with their line, and none changes what a kernel computes.
  static bool is_remark(std::string_view line) {
    line.remove_prefix(std::min(line.size(), line.find_first_not_of(" \t")));
    const std::string_view word = line.substr(0, line.find_first_of(" \t"));
    for (const char* one : {".version", ".target", ".address_size", ".file", ".loc", ".pragma"}) {
      if (word == one) return true;
    }
    return false;
  }

  static std::string_view take_block(std::string_view& text) {
    std::size_t end = 1;
    for (int depth = 1; depth > 0; ++end) depth += (text.at(end) == '{') - (text[end] == '}');
    const std::string_view block = text.substr(0, end);
    text.remove_prefix(end);
    return block;
  }

  void define(std::string_view head, std::string_view body) {
    Function function = {head.find(".entry") != head.npos, {}, body};
    std::string name;
    for (const std::string& part : split(head, "(),")) {
      const Declaration one(part);
      one.directives.count(".param") ? function.parameters.push_back(one) : void(name += one.name);
    }
    functions[name] = function;
  }

  std::string text_;
};

}  // namespace ptx
